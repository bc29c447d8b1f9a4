"""A node does not decode a large set or map that it has just encoded."""

from __future__ import annotations

from dynamo_py.causality.data_types import Operation, TypeState
from dynamo_py.storage.replica.recent_states import KEPT_BYTES_MAX, RecentStates


def large_set(name: bytes, size_bytes: int) -> TypeState:
    return TypeState().changed(Operation(added={"": (name * size_bytes,)}), 7, 1)


def test_only_the_newest_states_are_kept_and_each_is_found_by_its_content():
    recent = RecentStates()
    states = [large_set(name, KEPT_BYTES_MAX // 3) for name in (b"a", b"b", b"c")]
    encoded = [recent.encode(each) for each in states]
    decoded = [recent.decode(bytes(bytearray(each))) for each in encoded]
    assert decoded == states
    assert [a is b for a, b in zip(decoded, states, strict=True)] == [False, True, True]


def test_a_state_beyond_the_bound_evicts_no_other():
    recent, kept = RecentStates(), large_set(b"a", KEPT_BYTES_MAX // 2)
    encoded = recent.encode(kept)
    recent.encode(large_set(b"b", KEPT_BYTES_MAX))
    assert recent.decode(encoded) is kept
