"""Clients whose large values fill the connections between the nodes.

All requests between two nodes share a connection, so small requests and a probe's pings wait behind
large values. The kernel's round trip does not include that wait, which tells it from a slow link.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from dynamo_py.server.diagnosis.findings import Code, Finding, warning_if
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import client, size
from dynamo_py.wire.client.activity import PAST_STEP_S
from dynamo_py.wire.client.vitals import LARGE, LinkVitals

STEPS, MOVED_BYTES_MIN = 6, 8 * 1024 * 1024
"""A heavy sender has moved this much in large values, in this many intervals of `PAST_STEP_S`."""
QUEUE_MS = 100
"""A ping has waited in a queue if it took this long, and twice as long as the network needs."""


def is_queued(link: LinkVitals) -> bool:
    """Return whether the link's pings were slow, and the network is not known to explain that."""
    return link.round_trip_ms >= max(QUEUE_MS, 2 * (link.network_ms or 0))


def findings(found: Situation) -> Iterator[Finding]:
    """Yield a finding about the heaviest sender, which is a warning if other requests wait."""
    moved: Counter[tuple[str, str]] = Counter()
    sizes: dict[tuple[str, str], int] = {}
    for vitals in found.vitals_of.values():
        for each in vitals.clients.problems if vitals.clients else ():
            if each.kind == LARGE and each.host:
                sender = client(each.user, each.host), each.bucket
                sizes[sender] = each.size_bytes // max(1, sum(each.counts))
                moved[sender] += sizes[sender] * sum(each.counts[-STEPS:])
    for (name, bucket), moved_bytes in moved.most_common(1):
        if moved_bytes < MOVED_BYTES_MIN:
            return
        evidence = (
            f"it has moved {size(moved_bytes)} of bucket {bucket} in the last"
            f" {STEPS * PAST_STEP_S} s, in requests of {size(sizes[name, bucket])}"
        )
        waits_ms = [
            link.round_trip_ms
            for node, vitals in found.vitals_of.items()
            for link in vitals.links
            if is_queued(link) and found.share_a_region(node, link.peer)
        ]
        if waits_ms:
            evidence += f", and requests between nodes wait up to {max(waits_ms):,} ms behind them"
        remedy = f"make {name} use fewer large values of {bucket} concurrently"
        # Gossip waits in the same queues, so any node may have seemed to be down.
        nodes = tuple(found.status_of)
        yield Finding(Code.LARGE_VALUES, warning_if(bool(waits_ms)), name, evidence, remedy, nodes)
