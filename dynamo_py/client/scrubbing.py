"""Runs a scrub on the nodes, and waits for its result."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.wire.client.scrub import NodeScrub, Scrub, ScrubReport

POLL_S, POLL_S_MAX = 0.01, 0.5
"""Polling backs off exponentially from `POLL_S` to `POLL_S_MAX`."""


async def scrub(
    requests: Requests,
    nodes: Sequence[str],
    *,
    wait_s: float,
    on_progress: Callable[[float], object],
) -> ScrubReport:
    """Scrub the named nodes, or all members, and return the result of those that have finished.

    A node that does not reply for ``wait_s`` seconds is reported as silent, together with any
    damage that it has found until then. ``on_progress`` receives the share of the rows that has
    been verified.
    """
    # ``latest`` has each node's last report. ``heard_s`` is when a node last reported that it is
    # still scrubbing, and the wait for silent nodes counts from then.
    latest: dict[str, NodeScrub] = {}
    nodes_too_old: set[str] = set()
    heard_s = requests.monotonic()
    backoff = Backoff(POLL_S, POLL_S_MAX)
    while True:
        # The first request starts the scrubs. Later requests name each node's run, to poll it.
        asked = Scrub(b"", list(nodes), [(name, each.run) for name, each in latest.items()])
        try:
            report = await ask_for(requests, asked, timeout_s=wait_s)
        except DynamoError as error:
            if not error.retryable or requests.monotonic() >= heard_s + wait_s:
                raise
        else:
            latest |= {each.node: each for each in report.nodes}
            nodes_too_old.update(report.older)
            running = [each.node for each in report.nodes if not each.is_finished]
            nodes = running + report.silent  # Only these are asked again.
            if running:
                heard_s = requests.monotonic()
            if not nodes or requests.monotonic() >= heard_s + wait_s:
                results = (e for e in latest.values() if e.is_finished or e.damage or e.repaired)
                return ScrubReport(sorted(results), sorted(nodes_too_old), report.silent)
            verified = sum(each.rows for each in latest.values())
            total = sum(each.rows_total for each in latest.values())
            on_progress(min(1, verified / max(1, total)))
        await requests.pause(backoff.take_pause_s())
