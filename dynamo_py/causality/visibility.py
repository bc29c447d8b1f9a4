"""Decides which values of a record readers see. This module is pure.

A key exists if `visible_values` returns anything. Gets, scans, counts, index queries, the change
feed, backups and restores all call that function, so they cannot disagree. It applies these rules:

1. A tombstone or an expired sibling is not a value.
2. The versions of a counter, set or map expire separately, unless one has renewed the value in time
   (`dynamo_py.causality.renewals`). An expired version contributes no entries, but the entries that
   it has removed stay removed.
3. A version also counts as expired if another version shows that a node has seen it expire
   (`TypeState.expired_ms`). This node's clock may be behind that node's clock.
4. Under last-write-wins, only the newest write counts, even if it is a delete or has expired. This
   rule does not apply to a key with a counter, set or map, whose concurrent changes must all count.
5. A version of a counter, set or map loses the contents that a concurrent delete has seen
   (`dynamo_py.causality.resets`).
6. A restored value does not beat a concurrent value that the restore would have kept: one that was
   visible at the time of the restore, and is newer than the restored value's original write.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce

from msgspec.structs import replace

from dynamo_py.causality.data_types import (
    TypeState,
    data_type_of,
    decode_state,
    encode_state,
    merged_state,
)
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.renewals import renewed
from dynamo_py.causality.resets import reconciled
from dynamo_py.causality.siblings import Record, Sibling
from dynamo_py.errors import ProtocolError


def visible_values(record: Record, now_ms: int, is_last_write_wins: bool) -> tuple[Sibling, ...]:
    """Return the values that readers see at ``now_ms``, oldest first."""
    siblings = record.siblings
    if len(siblings) == 1:
        return siblings if siblings[0].is_value_at(now_ms) else ()
    values = live_values(record, now_ms)
    if not is_last_write_wins or any(map(data_type_of, values)):
        return values
    newest = record.winner(0)  # At time 0, no value has expired.
    if newest is None:
        return ()
    if newest.original_timestamp != newest.timestamp:  # Rule 6.
        newest = oldest_first(record, 0)[-1]
    return tuple(each for each in values if each.write_id == newest.write_id)[:1]


def live_values(record: Record, now_ms: int) -> tuple[Sibling, ...]:
    """Return the values at ``now_ms``, oldest first, including the losers of last-write-wins."""
    if len(record.siblings) < 2:
        return record.values(now_ms)
    if (siblings := renewed(reconciled(record.siblings))) is not record.siblings:
        record = replace(record, siblings=siblings)
    values = oldest_first(record, now_ms)
    # Apply rules 2 and 3 to each CRDT type. The empty type stands for plain values.
    for data_type in set(map(data_type_of, values)) - {""}:
        versions = _versions(record, data_type)
        if len(versions) > 1 and any(each.expires_ms for each in versions):
            values = _without_expired_versions(values, versions)
    return values


def oldest_first(record: Record, now_ms: int) -> tuple[Sibling, ...]:
    """Return the unexpired values of ``record`` in the order of rule 6."""
    values = record.values(now_ms)
    if all(each.original_timestamp == each.timestamp for each in values):
        return values
    # Replay the writes, including the deletes, as if each had seen the earlier ones.
    writes: list[Sibling] = []
    for write in record.first_attempts():
        place = len(writes)
        while place and _is_kept(writes[place - 1], write):
            place -= 1
        writes.insert(place, write)
    places = {each.write_id: place for place, each in enumerate(writes)}
    return tuple(sorted(values, key=lambda each: places[each.write_id]))


def _is_kept(earlier: Sibling, write: Sibling) -> bool:
    """Return whether ``write`` is a restore that would have kept ``earlier``, had it seen it."""
    is_newer = min(earlier.original_timestamp, earlier.timestamp) > write.original_timestamp
    return is_newer and earlier.is_value_at(milliseconds(write.timestamp))


def current_state(
    record: Record, data_type: str, now_ms: int, decode: Callable[[bytes], TypeState] = decode_state
) -> TypeState:
    """Return the state to which a change of the counter, set or map in ``record`` applies.

    It has the entries that readers see. If they see none, it has still seen the expired entries, so
    that a merge with a delayed version removes them.
    """
    versions = _versions(record, data_type)
    if len(record.siblings) == len(versions) == 1 and versions[0].is_value_at(now_ms):  # As usual.
        return decode(versions[0].value or b"")
    alive = [each for each in live_values(record, now_ms) if data_type_of(each) == data_type]
    state = merged_state(alive, data_type) if alive else merged_state(versions, data_type).emptied()
    # Record when the last expired version has ended, so that rule 3 can apply on other nodes.
    write_ids = {each.write_id for each in alive}
    expired = [each.expires_ms for each in versions if each.write_id not in write_ids]
    return state.after_expiry(max(expired)) if expired else state


def _versions(record: Record, data_type: str) -> list[Sibling]:
    return [s for s in record.siblings if s.value is not None and data_type_of(s) == data_type]


def _without_expired_versions(
    values: tuple[Sibling, ...], versions: Sequence[Sibling]
) -> tuple[Sibling, ...]:
    """Apply rules 2 and 3 to those ``values`` that are among the ``versions`` of one CRDT."""
    try:
        states = {each.dot: decode_state(each.value or b"") for each in versions}
    except ProtocolError:
        # A record may travel without its values. The rules never remove the last value, so they
        # make no difference to a caller that only asks whether the key exists.
        return values
    expired_ms = max(states[each.dot].expired_ms for each in values if each.dot in states)

    def is_known_to_have_expired(sibling: Sibling) -> bool:
        """Rule 3. It does not apply to a version that itself has the latest ``expired_ms``."""
        state = states.get(sibling.dot)
        if state is None or state.expired_ms == expired_ms:
            return False
        return 0 < sibling.expires_ms <= expired_ms

    alive = [each for each in values if not is_known_to_have_expired(each)]
    # If no version has expired, rule 2 has nothing to do.
    if states.keys() <= {each.dot for each in alive}:
        return values
    # Rule 2: the merge of all versions shows which entries the expired versions have removed.
    merged = reduce(TypeState.merge, states.values())

    def without_removed(sibling: Sibling) -> Sibling:
        state = states.get(sibling.dot)
        if state is None or (rest := state.limited_to(merged)) == state:
            return sibling
        return replace(sibling, value=encode_state(rest))

    return tuple(map(without_removed, alive))
