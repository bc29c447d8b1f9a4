"""Decides from the participants' inspections whether a record may be purged or trimmed. No I/O.

``states`` has each participant's report about one key. ``old_digest`` is the digest of the record
that the collector has found old enough, or 0 (P1).

A report's ``digest`` identifies the node's record, and is 0 if it has none. A key is *gone* if all
its values are deleted or expired. P1 to P7 are the conditions of docs/design/tombstones.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from dynamo_py.causality import Record
from dynamo_py.requests.strong.receipts import floor_after_collection
from dynamo_py.storage.replica.tombstones.collection_candidates import is_overgrown, trimmed
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.peer.tombstones import CollectRow, KeyState


def obstacle(
    states: Mapping[bytes, KeyState], primaries: Iterable[bytes], name_of: Callable[[bytes], str]
) -> str:
    """Return the reason why the key cannot be collected now, or "" if there is none (P3, P4)."""
    for node, state in states.items():
        if state.obstacle:
            return f"{name_of(node)}, which {state.obstacle}"
    # One node for each distinct record.
    first_holders: dict[int, bytes] = {}
    for node, state in states.items():
        if state.digest:
            first_holders.setdefault(state.digest, node)
    if len(first_holders) > 1:
        names = sorted(map(name_of, first_holders.values()))
        return f"{' and '.join(names)}, whose copies differ"
    if all(state.is_gone for state in states.values()):
        return ""  # A member that has no record of the key has no older version either.
    # A value remains, so the record can only be trimmed. That needs it on every primary.
    for node in primaries:
        # A member that was just removed remains a primary until other nodes take over its tokens.
        if node not in states or not states[node].digest:
            return f"{name_of(node)}, which has no copy of them yet"
    return ""


def common_state(states: Mapping[bytes, KeyState]) -> KeyState:
    """Return the state of a key without an `obstacle`. Its digest is 0 if no node has a record.

    The key is gone only if it is gone by the clock of every node that has the record.
    """
    held = [state for state in states.values() if state.digest]
    digest = held[0].digest if held else 0
    return KeyState(digest, all(state.is_gone for state in held), "")


def may_purge(state: KeyState, old_digest: int) -> bool:
    """Return whether the whole record may be removed."""
    return state.is_gone and state.digest == old_digest


def may_trim(state: KeyState, old_digest: int, record: Record) -> bool:
    """Return whether ``record``, which may not be purged, should lose its obsolete metadata."""
    is_idle = state.digest == old_digest
    return trimmed(record) is not record and (is_idle or is_overgrown(record))


def retry_floor_for(row: CollectRow, record: Record) -> int:
    """Return the retry floor that has to be stored before ``row`` is collected (P7)."""
    return floor_after_collection(record, is_dropped=row.is_dropped) if is_strong(row.key) else 0
