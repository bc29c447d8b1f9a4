"""Detects that the removal of a map's counter was undone by a concurrent addition. Pure.

An actor's entry for a counter is its running total. If another node removes the counter while the
actor adds to it, the new entry survives, and still includes the removed amount. The value cannot
be corrected, but `dynamo_py.causality.resets` keeps the latest removals, so that readers can warn.
They also warn if a version has missed a removal that is no longer kept.
"""

from __future__ import annotations

from collections.abc import Mapping

import mmh3
import msgspec

from dynamo_py.causality.data_types import Operation, TypeState

REMOVALS_MAX = 64
"""Maximum number of removals that a map remembers."""


class Removal(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """The removal of one actor's entry for a counter. Of two removals, the greater one is newer."""

    entry_at: int = 0
    """The time of the removed entry."""
    is_undone: bool = False
    at: int = 0
    """The time of the removal."""
    by: int = 0
    """The actor that has made the removal."""


Removals = Mapping[int, Removal]
"""Removals by a hash of the actor and the counter's name, so that no removed name is kept."""
_NONE = Removal()


def removals_by(change: Operation, state: TypeState, actor: int, now: int) -> Removals:
    """Return the removals that ``actor`` makes by applying ``change`` to ``state``."""
    rest = state.changed(Operation(change.dropped), actor, now)
    removals = {}
    for owner, part in state.parts.items():
        seen_at = part.seen if change.seen is None else change.seen.get(owner, 0)
        for name in sorted(part.amounts.keys() - rest.parts[owner].amounts.keys()):
            # An entry survives if it has changed since the read of the removing client.
            time = part.amounts[name][0]
            removals[_id_of(owner, name)] = Removal(min(time, seen_at), time > seen_at, now, actor)
    return removals


def merged_removals(mine: Removals, theirs: Removals) -> tuple[dict[int, Removal], list[Removal]]:
    """Return the newer removal of each entry, and separately the oldest beyond `REMOVALS_MAX`."""
    merged = {**mine, **{key: max(each, mine.get(key, _NONE)) for key, each in theirs.items()}}
    ranked = sorted(merged, key=lambda key: (merged[key].is_undone, merged[key].at))
    kept = {key: merged.pop(key) for key in ranked[-REMOVALS_MAX:]}
    return kept, list(merged.values())


def missed_removals(own: Removals, forgotten_at: Mapping[int, int], other: Removals) -> Removals:
    """Return the removals in ``other`` that are neither in ``own``, nor were forgotten there."""
    return {
        key: each
        for key, each in other.items()
        if each.entry_at > own.get(key, _NONE).entry_at and each.at > forgotten_at.get(each.by, 0)
    }


def undone_in(state: TypeState, missed: Removals, resets_at: Mapping[int, int]) -> Removals:
    """Return those ``missed`` removals whose counter has had a later addition in ``state``.

    ``resets_at`` has the time of each actor's reset, after which its totals have started again.
    """
    return {
        key: msgspec.structs.replace(removal, is_undone=True)
        for actor, part in state.parts.items()
        for name, (time, _) in part.amounts.items()
        if (removal := missed.get(key := _id_of(actor, name)))
        and resets_at[actor] < removal.entry_at < time
    }


def _id_of(actor: int, name: str) -> int:
    return mmh3.hash64(f"{actor} {name}".encode(errors="surrogatepass"))[0]
