"""Keeps the large sets and maps that a node has just encoded, for their next change."""

from __future__ import annotations

from dynamo_py.causality.data_types import TypeState, decode_state, encode_state

KEPT_FROM_BYTES = 16 * 1024
"""Encoded size from which a state is kept. Decoding a smaller one is a minor part of a change."""
KEPT_BYTES_MAX = 1024 * 1024
"""Maximum encoded size of all kept states. They take about ten times as much memory."""


class RecentStates:
    """Works like `encode_state` and `decode_state`. A state is found by its content, so an entry
    cannot be outdated."""

    def __init__(self) -> None:
        self._kept: list[tuple[bytes, TypeState]] = []

    def encode(self, state: TypeState) -> bytes:
        """Encode ``state``, and keep it in place of the oldest states."""
        data = encode_state(state)
        if KEPT_FROM_BYTES <= len(data) <= KEPT_BYTES_MAX:
            self._kept.append((data, state))
            while sum(len(each) for each, _ in self._kept) > KEPT_BYTES_MAX:
                del self._kept[0]
        return data

    def decode(self, data: bytes) -> TypeState:
        """Return the state in ``data``, and forget it, because a change is about to replace it."""
        if len(data) >= KEPT_FROM_BYTES:
            # Comparing is faster than hashing, because most entries have another length.
            for at, (each, _) in enumerate(self._kept):
                if each == data:
                    return self._kept.pop(at)[1]
        return decode_state(data)
