"""Sends every write of a partition that is being transferred to its new primaries as well.

A new primary takes this node's place in the quorums. So between its confirmation that it has
everything and the change of owner, this node acknowledges a write only when the new primaries have
it on disk too. (docs/design/ownership-transfer.md)

A receiver that fails does not block writes: they are acknowledged, and the session is *broken*, so
that the transfer has to be confirmed again. That is impossible once the new table entry is being
written to disk. From then on the write fails instead, and its coordinator turns to other nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.net.links.link import OnReply
from dynamo_py.replica.store import OnCommit
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import ReplicaAcks

Row = tuple[int, bytes, bytes]
"""Partition, key and record."""
Send = Callable[[bytes, int, bytes, bytes, OnReply], None]
"""Sends a receiver partition, key and record, and calls back with its answer or an error."""


class Session:
    """One transfer's mirrored partitions, and whether the receivers have stored every write."""

    def __init__(self, receivers: Mapping[int, tuple[bytes, ...]], send: Send) -> None:
        self.receivers = receivers
        self.send = send
        self.is_broken = False
        """Whether a write was acknowledged that a receiver may lack."""
        self.is_committing = False
        """Whether the new table entry is being written: from then on a write fails instead."""

    def on_failure(self) -> StorageError | None:
        """Called when a receiver has not stored a write; returns the error that the write gets."""
        if self.is_committing:
            return StorageError("the partition is being transferred to another node: try again")
        self.is_broken = True
        return None


class MirroredWrite:
    """Records that are committed together, until this node and all receivers have them on disk."""

    def __init__(
        self, session: Session, records: Sequence[tuple[bytes, Row]], on_done: OnCommit
    ) -> None:
        """``records`` are given with their receivers."""
        self._session = session
        self._records = records
        self._answers_left = len(records)
        self._is_committed = False
        self._error: StorageError | None = None
        self._on_done = on_done

    def send(self) -> None:
        """Send the records, while this node commits them: all write to disk at the same time."""
        for receiver, row in self._records:
            self._session.send(receiver, *row, self.on_reply)

    def on_commit(self, error: StorageError | None) -> None:
        """This node has committed them, or failed to, which ends it at once."""
        if error is not None:
            self._on_done(error)
            return
        self._is_committed = True
        self._finish_if_stored()

    def on_reply(self, reply: Message | DynamoError) -> None:
        """A receiver has answered."""
        if not isinstance(reply, ReplicaAcks):
            self._error = self._error or self._session.on_failure()
        self._answers_left -= 1
        self._finish_if_stored()

    def _finish_if_stored(self) -> None:
        if self._is_committed and not self._answers_left:
            self._on_done(self._error)


class WriteMirror:
    """Asked by the replica about every write, which it sends on during a session."""

    def __init__(self) -> None:
        self._session: Session | None = None

    @contextmanager
    def session(self, receivers: Mapping[int, tuple[bytes, ...]], send: Send) -> Iterator[Session]:
        """While the body runs, send writes of these partitions to their receivers as well.

        A write made during the session waits for its receivers even if the session ends meanwhile.
        There is one session at a time.
        """
        assert self._session is None, "only one transfer is confirmed at a time"
        session = self._session = Session(receivers, send)
        try:
            yield session
        finally:
            self._session = None

    def covers(self, partition: int) -> bool:
        """Whether writes to ``partition`` are sent on."""
        return self._session is not None and partition in self._session.receivers

    def mirrored(self, records: Iterable[Row], on_commit: OnCommit) -> MirroredWrite | None:
        """The records that are to be sent on, of those that this node commits together.

        It calls ``on_commit`` once all have them. None: they go to nobody else.
        """
        session = self._session
        if session is None:
            return None
        sent = [(to, row) for row in records for to in session.receivers.get(row[0], ())]
        return MirroredWrite(session, sent, on_commit) if sent else None
