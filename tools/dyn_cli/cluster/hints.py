"""The `hints` command, which shows the hints that nodes hold and how fast they are delivered."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from dyn_cli.framework.command import command
from dyn_cli.framework.output import Answer, TextTable, counted, known, size, span

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import HintFigures, Status


@command("hints")
async def hints(store: Store, timeout_s: float) -> Answer:
    """Show writes held for nodes that were down (hinted handoff).

    If a node does not respond, another node stores its writes as hints and delivers them when the
    node is back.

    \b
    Columns:
      holder      the node that holds the hints
      for         the node that will receive them
      oldest      the age of the oldest hint
      per minute  the current delivery rate
      time left   the time until all hints are delivered at that rate
    """
    found = await store.admin.hints(timeout=timeout_s)
    document = {
        "hints": [
            {
                "holder": kept.holder,
                "target": kept.target,
                "count": kept.hints,
                "bytes": kept.bytes,
                "age_s": kept.age_ms / 1000,
                "per_minute": kept.per_minute,
                "eta_s": known(kept.eta_s),
            }
            for kept in found.kept
        ],
        "damaged": found.damaged,
        "counting": found.counting,
        "silent": found.silent,
    }
    return Answer(document, _text(found))


def _text(found: HintFigures) -> Iterator[str | TextTable]:
    """Yield a table of the hints by holder and target, and lines about unknown or lost hints."""
    unknown = _unknown(found)
    if found.kept:
        rows = [
            (
                kept.holder,
                kept.target,
                kept.hints,
                size(kept.bytes),
                span(kept.age_ms / 1000),
                kept.per_minute,
                "?" if kept.eta_s < 0 else span(kept.eta_s),  # Negative means unknown.
            )
            for kept in found.kept
        ]
        yield TextTable(
            ("holder", "for", "hints", "size", "oldest", "per minute", "time left"), rows
        )
    elif not unknown:
        yield "no node holds hints"
    yield from unknown
    if found.damaged:
        yield (
            f"{counted(found.damaged, 'hint')} could not be read and are lost: the other replicas"
            " have these writes, and repair it. Check the disk"
        )


def _unknown(found: HintFigures, ignored: Collection[str] = ()) -> list[str]:
    """Return a line for each node whose hints could not be counted, with the reason."""
    counting = [f"{name} has not counted its hints yet" for name in found.counting]
    silent = (name for name in found.silent if name not in ignored)
    return counting + [f"{name} does not answer: its hints are not known" for name in silent]


async def pending_hints(store: Store, status: Status, ignored: Collection[str] = ()) -> list[str]:
    """Describe the undelivered hints, with one line per holder and target, and the nodes whose
    hints are unknown. Return [] if no node holds hints."""
    found = await store.admin.hints()
    pending = _unknown(found, ignored)
    for kept in found.kept:
        if kept.target in ignored:
            continue
        # A negative time is unknown.
        eta = "" if kept.eta_s < 0 else f", {span(kept.eta_s)} left"
        pending.append(f"{kept.holder} holds {counted(kept.hints, 'hint')} for {kept.target}{eta}")
    return pending
