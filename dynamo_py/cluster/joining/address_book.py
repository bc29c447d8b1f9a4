"""The addresses of the other members, kept on disk for the next start.

A node that restarts must find the others even if it was given no seed, as the founder was. It must
also know the address of a member that is down, in case that one has lost its disk and asks to be
let back in.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import msgspec

from dynamo_py.errors import Damaged, DynamoError
from dynamo_py.replica.store import RowStore
from dynamo_py.storage.engine import RowChange, Space

_KEY = b"addresses"
_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(dict[bytes, str])


class AddressBook:
    """Peer addresses by node id, on this node's disk."""

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self.addresses = _stored(store)

    def keep(self, addresses: Mapping[bytes, str]) -> None:
        """Replace the stored addresses with these, unless there are none."""
        if addresses and addresses != self.addresses:
            change = RowChange(Space.META, 0, _KEY, _encode(addresses))
            with suppress(DynamoError):  # If the store refuses, the next call tries again.
                self._store.submit((change,), _ignore)
                self.addresses = dict(addresses)


def _stored(store: RowStore) -> dict[bytes, str]:
    """The addresses on disk; empty if there are none, or if they cannot be read."""
    try:
        row = store.get(Space.META, 0, _KEY)
        return {} if row is None else _decoder.decode(row)
    except (Damaged, msgspec.MsgspecError):
        return {}


def _ignore(error: object) -> None:
    """The committer reports a failed commit to the node."""
