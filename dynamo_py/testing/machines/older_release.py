"""A node that appears to other nodes to run an earlier release, with a lower protocol level.

The node runs the current code. But it announces the lower level in its handshakes and to other
members, and treats its peers as being no newer. So both sides must follow the compatibility rules
in `dynamo_py.wire.levels`. Its gossip carries hybrid timestamps, which never go backwards. If it
receives a message that its release could not read, the sender has a bug, and the simulation fails.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from dynamo_py.causality import HybridClock, timestamp_at
from dynamo_py.cluster.state import ClusterState
from dynamo_py.config import NodeConfig
from dynamo_py.errors import ProtocolError
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.large_values import Segments
from dynamo_py.storage.engine import ALL_KEYS, KeyRange, RowChange, RowPage, Space
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.storage.replica.change_log.rows import CHANGES
from dynamo_py.storage.replica.index.index import ENTRIES
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.frames import FRAME_BYTES_MAX, Frame, FrameDecoder, encode_frame
from dynamo_py.wire.levels import (
    LEVEL_WITH_CHANGES,
    LEVEL_WITH_HISTORIES,
    LEVEL_WITH_STRONG,
    release_of,
    terms_at,
)
from dynamo_py.wire.messages import DECLARED, Hello, Welcome

_PROMISE = b"ballot"  # These names are stored on disk, so they never change.
_PROPOSAL = b"proposal/"
"""The key of a promise and the prefix of proposals in `Space.META`, as release 0.3 stores them."""


def engine_at(level: int) -> type[SimulatedEngine]:
    """Return the storage engine of the release with protocol ``level``."""
    if level >= LEVEL_WITH_CHANGES:
        return SimulatedEngine
    return EngineWithoutChangeLog if level >= LEVEL_WITH_STRONG else EngineWithoutBallots


class EngineWithoutChangeLog(SimulatedEngine):
    """The storage engine of a release that neither reads nor writes the change log's rows."""

    def scan(
        self, space: Space, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> RowPage:
        if partition == CHANGES:
            return RowPage((), (), None)
        return super().scan(space, partition, start, limit, within)

    def apply(self, batch: Sequence[RowChange]) -> None:
        super().apply([change for change in batch if change.partition != CHANGES])


class EngineWithoutBallots(EngineWithoutChangeLog):
    """The storage engine of a release without strong buckets, which never sees Paxos promises or
    proposals.

    Those rows stay on the disk, but are hidden from the node, so it neither transfers nor deletes
    them.
    """

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        return None if _is_hidden(space, partition, key) else super().get(space, partition, key)

    def scan(
        self, space: Space, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> RowPage:
        page = super().scan(space, partition, start, limit, within)
        rows = tuple(row for row in page.rows if not _is_hidden(space, partition, row[0]))
        damaged = tuple(key for key in page.damaged_keys if not _is_hidden(space, partition, key))
        return RowPage(rows, damaged, page.next_start)


def _is_hidden(space: Space, partition: int, key: bytes) -> bool:
    """Return whether a row is a Paxos promise or proposal."""
    # `ENTRIES` is not a partition of the ring. It holds the entries of secondary indexes.
    is_of_ring = space is Space.META and partition != ENTRIES
    return is_of_ring and (key == _PROMISE or key.startswith(_PROPOSAL))


class OlderClock(HybridClock):
    """A hybrid logical clock that never goes backwards. An older node sends its timestamps instead
    of the machine's time."""

    def now(self) -> int:
        """Return a timestamp that is higher than all earlier ones."""
        self._last = max(timestamp_at(self._own_wall_ms()), self._last + 1)
        return self._last

    own = now


class OlderNode(Node):
    """A node that behaves like the earlier release whose protocol level is ``level``."""

    clock_type = OlderClock

    def __init__(
        self, config: NodeConfig, environment: Environment, storage: NodeStorage, *, level: int
    ) -> None:
        transport = OlderTransport(environment.transport, level)
        super().__init__(config, msgspec.structs.replace(environment, transport=transport), storage)
        self.ports.level = level

    async def _assemble(self, state: ClusterState) -> None:
        await super()._assemble(state)
        if self.ports.level < LEVEL_WITH_HISTORIES:
            vars(self.background.displaced)["share"] = _share_nothing
            vars(self.background.bootstrap)["_postponed"] = _postpone_nothing


async def _postpone_nothing(source: bytes, partitions: Collection[int]) -> list[int]:
    """Stand in for a check of `Bootstrap` whose request an earlier release cannot send."""
    return []


def _share_nothing(
    node: bytes, told: Collection[int], *, wait_s: float = 0.0
) -> Callable[[], Awaitable[Collection[int]]]:
    """Stand in for `DisplacedPrimaries.share`, whose request an earlier release cannot send."""

    async def finish() -> Collection[int]:
        return told

    return finish


class _Older:
    """The base class of wrappers that forward all other attribute lookups to ``inner``."""

    def __init__(self, inner: Any, level: int) -> None:
        self._inner = inner
        self._level = level

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class OlderTransport(_Older):
    """A transport whose connections negotiate the protocol level of an earlier release."""

    async def connect(self, address: str) -> Any:
        """See `Transport.connect`."""
        return _OlderConnection(await self._inner.connect(address), self._level)

    async def listen(self, address: str) -> Any:
        """See `Transport.listen`."""
        return _OlderListening(await self._inner.listen(address), self._level)


class _OlderListening(_Older):
    async def accept(self) -> Any:
        return _OlderConnection(await self._inner.accept(), self._level)


class _OlderConnection(_Older):
    """A connection that lowers the protocol level in both handshake messages, and checks that all
    later incoming messages are valid at that level."""

    def __init__(self, inner: Any, level: int) -> None:
        super().__init__(inner, level)
        self._received = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX)
        self._has_sent = self._has_received = False

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        # The first data in each direction is the handshake message.
        if not self._has_sent:
            self._has_sent = True
            data = _at_level(bytes(data), self._level)
        await self._inner.send_all(data)

    async def receive_some(self, max_bytes: int) -> bytes:
        data: bytes = await self._inner.receive_some(max_bytes)
        # The first data is the handshake message, whose level is lowered. Later data is only
        # checked.
        if self._has_received:
            self._check(data)
            return data
        self._has_received = True
        return _at_level(data, self._level)

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        def take_checked(data: bytes | memoryview) -> None:
            self._check(data)
            take(data)

        await self._inner.receive_each(take_checked, max_bytes)

    def _check(self, data: bytes | memoryview) -> None:
        for frame in self._received.feed(data):
            check_known(frame, self._level)


def _at_level(data: bytes, level: int) -> bytes:
    """Rewrite a handshake message as the release with protocol ``level`` would send it.

    Other data is returned unchanged.
    """
    frames = FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX).feed(data)
    if not frames:
        return data
    frame = frames[0]
    message = decode_body(frame.number, frame.body)
    # ``proof`` and ``challenge`` carry each side's handshake terms, which include its protocol
    # level.
    if isinstance(message, Hello):
        message = msgspec.structs.replace(message, proof=terms_at(message.proof, level))
    elif isinstance(message, Welcome):
        message = msgspec.structs.replace(message, challenge=terms_at(message.challenge, level))
    else:
        return data
    number, body = encode_body(message, level=level)
    return encode_frame(
        number,
        body,
        flags=frame.flags,
        request_id=frame.request_id,
        wait_ms=frame.wait_ms,
        timestamp=frame.timestamp,
        sent_ms=frame.sent_ms,
    )


def check_known(frame: Frame, level: int) -> None:
    """Assert that the release with protocol ``level`` can read the message in ``frame``."""
    message = decode_body(frame.number, frame.body)
    name, release = type(message).__name__, release_of(level)
    # ``since`` is the protocol level that introduced this type of message.
    since = DECLARED[type(message)].since
    assert since <= level, f"release {release} was sent {name}, which it does not know"
    # Encode the message as each release up to ``level`` would, because the sender may run an even
    # earlier release. The frame must equal one of these encodings.
    valid_bodies = []
    for each in range(since, level + 1):
        with suppress(ProtocolError):  # That release cannot encode it, e.g. for a strong key.
            valid_bodies.append(encode_body(message, level=each)[1])
    sent = frame.body.joined() if isinstance(frame.body, Segments) else frame.body
    assert sent in valid_bodies, (
        f"release {release} was sent fields of {name} that it does not know"
    )
