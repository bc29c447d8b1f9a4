"""Notices when a function that may be retried changes a key that it has read. No I/O.

A *side write* is a write that the function of a transaction or an update makes with a separate
call. If it changes a key that the function has read, the function conflicts with itself, and every
retry would repeat the write.

A context variable carries each running function's `Watch` to its nested calls and child tasks, and
`Writes` reports to these watches. Unrelated tasks have other contexts, so their writes never count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol
from weakref import WeakSet

from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.keys import named_key

WRITTEN_MAX = 1024
"""Number of written keys from which a watch assumes that any key may have been written."""

watches: ContextVar[tuple[Watch, ...]] = ContextVar("watches", default=())
"""The watches of all functions that enclose the running code."""


class ClusterClient(Protocol):
    """The part of `Requests` that identifies a cluster."""

    @property
    def cluster_id(self) -> str:
        """The id of the cluster, which is empty before the first connection."""
        ...


class WriteDestination:
    """The cluster that receives the writes of one `Writes`."""

    def __init__(self) -> None:
        # The id is looked up on demand, because a store is created before it connects. The
        # references are weak, because an embedded node stops once its store is garbage.
        self.clients: WeakSet[ClusterClient] = WeakSet()

    def is_same_cluster(self, other: WriteDestination) -> bool:
        """Return whether equal keys of the two destinations are known to be the same key."""
        return other is self or not self._ids().isdisjoint(other._ids())

    def _ids(self) -> set[str]:
        return {client.cluster_id for client in self.clients} - {""}


class Watch:
    """Records the side writes of one run of a function, which runs inside ``with watch:``."""

    def __init__(self, destination: WriteDestination, earlier: Watch | None = None) -> None:
        """``earlier`` is the watch of the function's previous run."""
        self.destination = destination
        self.is_strict: bool = earlier is not None and bool(
            earlier.is_strict or earlier.changed or earlier.changed_elsewhere
        )
        """Whether side writes of the keys in `read` fail before they are sent, because an earlier
        run has made one. Each run could choose another key, so this applies to all of them."""
        self.is_running = False
        self.read: set[bytes] = set()
        """The keys that the function has started to read."""
        self.changed: set[bytes] = set()
        """The keys in `read` that a side write may have changed since."""
        self.changed_elsewhere: set[bytes] = set()
        """Like `changed`, for writes through another store. A test uses such a write to play a
        competing client, so only its repetition is refused."""
        self.in_flight: list[Collection[bytes]] = []
        """The keys of each side write that has not ended yet."""
        self.written: set[bytes] = set()
        """The strong keys of the side writes that may have been applied, up to `WRITTEN_MAX`."""

    def __enter__(self) -> None:
        self.is_running = True
        # A task can outlive the function that has started it. Dropping the watches of such
        # functions bounds the tuple by the depth of nesting.
        watches.set((*(each for each in watches.get() if each.is_running), self))

    def __exit__(self, *error: object) -> None:
        self.is_running = False
        watches.set(tuple(each for each in watches.get() if each is not self))

    def unwritten(self, keys: set[bytes]) -> set[bytes]:
        """Return the strong ``keys`` that have certainly had no side write."""
        return keys - self.written if len(self.written) < WRITTEN_MAX else set()

    def changed_or_changing(self) -> set[bytes]:
        """Return `changed`, and the keys in `read` that a child task is still writing."""
        changing = {key for keys in self.in_flight.copy() for key in keys if key in self.read}
        return changing | self.changed


@contextmanager
def side_write(destination: WriteDestination, keys: Collection[bytes]) -> Iterator[None]:
    """Report the block, which writes ``keys``, to the watches of the enclosing functions."""
    concerned = watches_of(destination)
    refuse_repetition(concerned, keys)
    for watch in concerned:
        watch.in_flight.append(keys)
    may_be_applied = True  # This also holds after a cancellation.
    try:
        yield
    except DynamoError as error:
        may_be_applied = error.outcome == "unknown"
        raise
    finally:
        if may_be_applied:
            note_side_write(destination, keys)
        for watch in concerned:
            watch.in_flight.remove(keys)


def refuse_repetition(concerned: Collection[Watch], keys: Collection[bytes]) -> None:
    """Raise `WrongState` if a strict watch forbids a side write of ``keys``."""
    for watch in concerned:
        if watch.is_running and watch.is_strict and (repeated := watch.read.intersection(keys)):
            raise _repeated(min(repeated))


def note_side_write(destination: WriteDestination, keys: Collection[bytes]) -> None:
    """Report a write of ``keys`` that has ended, and may have been applied."""
    for watch in watches_of(destination):
        if len(watch.written) < WRITTEN_MAX:
            watch.written.update(filter(is_strong, keys))
        changed = watch.changed if watch.destination is destination else watch.changed_elsewhere
        changed.update(watch.read.intersection(keys))


def watches_of(destination: WriteDestination) -> list[Watch]:
    """Return the watches of the enclosing functions that use the same cluster."""
    return [each for each in watches.get() if each.destination.is_same_cluster(destination)]


def _repeated(key: bytes) -> WrongState:
    return WrongState(
        "the function has itself changed a key after reading it, and its retry would now change"
        f" {named_key(key)}. The first change is not undone: change such keys only through tx, or"
        " in an update by returning the new value",
        outcome="unknown",
    )
