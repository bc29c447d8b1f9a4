"""Write mirroring: while a partition is being transferred, its new primaries get every write too.

A new primary replaces this node in the partition's quorums, so it must not miss any write. Some
time passes between its confirmation that it has all data and the change of owner. During that time,
this node acknowledges a write only after the new primaries (the *receivers*) also have it on disk.
See docs/design/ownership-transfer.md.

A failed receiver does not block writes. They are still acknowledged, but the session is marked as
*broken*, and the transfer has to be confirmed again. That is no longer possible once the new entry
of the ownership table is being written to disk. From then on, the write fails instead, and its
coordinator tries other nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.net.links.link import OnReply
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import ReplicaAcks

Row = tuple[int, bytes, bytes]
"""A partition, a key and the key's encoded record."""
Send = Callable[[bytes, int, bytes, bytes, OnReply], None]
"""A function that sends one record to a receiver. Its arguments are the receiver's id, the
partition, the key, the record, and a callback for the reply or the error."""


class Session:
    """The mirroring state of one transfer: its receivers, and whether any has missed a write."""

    def __init__(self, receivers: Mapping[int, tuple[bytes, ...]], send: Send) -> None:
        self.receivers = receivers
        self.send = send
        self.replaced: Container[int] = ()
        """The partitions in which the receiver inherits this node's vote."""
        self.is_broken = False
        """Whether this node has acknowledged a write that a receiver may have missed."""
        self.is_committing = False
        """Whether the new owner is being written to disk. If so, a write that a receiver misses
        fails, instead of breaking the session."""

    def on_failure(self) -> StorageError | None:
        """Handle a receiver's failure to store a write.

        Returns the error with which the write must fail, or None if it can still be acknowledged.
        """
        if self.is_committing:
            return StorageError("the partition is being transferred to another node: try again")
        self.is_broken = True
        return None


class MirroredWrite:
    """Tracks a batch of records until both this node and all receivers have them on disk."""

    def __init__(
        self, session: Session, records: Sequence[tuple[bytes, Row]], on_done: OnCommit
    ) -> None:
        """Each item of ``records`` is a receiver's id and a row to send to that receiver."""
        self._session = session
        self._records = records
        self._pending_replies = len(records)
        self._is_committed = False
        self._error: StorageError | None = None
        self._on_done = on_done

    def send(self) -> None:
        """Send the records during the local commit, so that all nodes write concurrently."""
        for receiver, row in self._records:
            self._session.send(receiver, *row, self.on_reply)

    def on_commit(self, error: StorageError | None) -> None:
        """Handle the result of the local commit. An error fails the write immediately."""
        if error is not None:
            self._on_done(error)
            return
        self._is_committed = True
        self._finish_if_stored()

    def on_reply(self, reply: Message | DynamoError) -> None:
        """Handle a receiver's reply, or the error that came instead."""
        if not isinstance(reply, ReplicaAcks):
            self._error = self._error or self._session.on_failure()
        self._pending_replies -= 1
        self._finish_if_stored()

    def _finish_if_stored(self) -> None:
        if self._is_committed and not self._pending_replies:
            self._on_done(self._error)


class WriteMirror:
    """Forwards the replica's writes to a partition's new primaries during a transfer."""

    def __init__(self) -> None:
        self._session: Session | None = None

    @contextmanager
    def session(self, receivers: Mapping[int, tuple[bytes, ...]], send: Send) -> Iterator[Session]:
        """Mirror writes to other nodes for the duration of the ``with`` block.

        ``receivers`` maps each mirrored partition to the nodes that get its writes. A write that
        starts during the session waits for its receivers even if the session ends first. Only one
        session can be active at a time.
        """
        assert self._session is None, "only one transfer is confirmed at a time"
        session = self._session = Session(receivers, send)
        try:
            yield session
        finally:
            self._session = None

    @property
    def partitions(self) -> Iterable[int]:
        """The partitions for which `covers` is true."""
        return () if self._session is None else self._session.receivers

    def covers(self, partition: int) -> bool:
        """Return whether writes to ``partition`` are currently mirrored."""
        return self._session is not None and partition in self._session.receivers

    def is_replaced(self, partition: int) -> bool:
        """Return whether a receiver is about to take this node's place in the quorums."""
        return self._session is not None and partition in self._session.replaced

    def mirrored(self, records: Iterable[Row], on_commit: OnCommit) -> MirroredWrite | None:
        """Prepare to mirror the records of one commit, or return None if none needs mirroring.

        The returned object calls ``on_commit`` once this node and all receivers have stored the
        records.
        """
        session = self._session
        if session is None:
            return None
        sent = [
            (receiver, (partition, key, record))
            for partition, key, record in records
            for receiver in session.receivers.get(partition, ())
        ]
        return MirroredWrite(session, sent, on_commit) if sent else None
