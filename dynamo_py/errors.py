"""The errors that users of the store meet: a small tree, each error with its facts.

Two facts are on every error:

* ``retryable``: whether the same call, made again, may succeed;
* ``outcome``: whether a write may have happened. ``"not_applied"`` means that it did not.
  ``"unknown"`` means that some replica may hold it, and that it may still spread to the others.
  A missed quorum is *unknown*, not "failed" (DeCandia et al. 2007, section 4.5).

`dynamo_py.wire.failures` sends them to the other side of a connection.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal, TypeVar

import msgspec

from dynamo_py.observability.printable import printable

UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""What msgspec raises for bytes that are not what they should be. They may come from anybody."""

Outcome = Literal["not_applied", "unknown"]
"""What is known of a write after an error."""

E = TypeVar("E", bound=BaseException)
D = TypeVar("D", bound="DynamoError")


class DynamoError(Exception):
    """The base of all errors of the store."""

    retryable: ClassVar[bool] = False
    """Whether the same call may succeed later."""
    outcome: Outcome = "not_applied"
    """What is known of a write: ``"not_applied"`` if it has not happened and will not,
    ``"unknown"`` if it may have happened, or may still happen."""
    _is_settled = False

    def __init__(self, message: str, *, outcome: Outcome | None = None) -> None:
        super().__init__(printable(message))
        if outcome is not None:
            self.outcome = outcome

    def __reduce__(self) -> tuple[object, ...]:
        """Keep the facts in copies and pickles, which rebuild exceptions from ``args`` alone."""
        return _rebuilt, (type(self), self.args, self.__dict__)

    @property
    def message(self) -> str:
        """One line for people: what happened, and what to do next. Names in it are `printable`."""
        return str(self.args[0])

    def facts(self) -> dict[str, object]:
        """The error's further attributes, ready for JSON."""
        return {}


def without_frames(error: E) -> E:
    """``error``, without its traceback and those of its causes.

    The frames of a traceback hold all their local variables, large values too, and often the error
    itself. Such a cycle stays in memory for hours (`dynamo_py.runtime.loop.garbage`). Call this
    before an error is stored, or sent as a reply.
    """
    cause: BaseException | None = error
    while cause is not None:
        cause.__traceback__ = None
        cause = cause.__cause__ or cause.__context__
    return error


def settled(error: D) -> D:
    """Mark the refusal of a write as valid for all of its attempts, including future ones."""
    error._is_settled = True
    return error


def is_settled(error: DynamoError) -> bool:
    """Return whether ``error`` was marked by `settled`."""
    return error._is_settled


def with_final_outcome(error: D, *, is_write: bool = True, has_earlier_attempt: bool = False) -> D:
    """Return the error of one attempt with the outcome of the whole request.

    This is the only place that changes an outcome. ``is_write`` is False if the request cannot have
    changed anything. ``has_earlier_attempt`` says that an earlier attempt may have been applied, or
    may still be. Requests of a batch share errors, so a changed one is a copy.
    """
    outcome: Outcome = error.outcome
    if error._is_settled or not is_write:
        outcome = "not_applied"
    elif has_earlier_attempt:
        outcome = "unknown"
    if outcome == error.outcome:
        return error
    args = error.args
    if outcome == "unknown":  # The message may advise to try again.
        args = (f"{error.message} (but an earlier attempt may have been applied)",)
    return _rebuilt(type(error), args, error.__dict__ | {"outcome": outcome})


def _rebuilt(kind: type[D], args: tuple[object, ...], attributes: dict[str, object]) -> D:
    error = kind.__new__(kind)
    error.args = args
    error.__dict__.update(attributes)
    return error


class QuorumNotMet(DynamoError):
    """Fewer than ``required`` replicas answered: those in ``acked``. A write may have happened.

    ``down`` names the nodes that are down, if the quorum cannot be met without them.
    """

    retryable = True
    outcome: Outcome = "unknown"

    def __init__(
        self,
        message: str,
        *,
        required: int,
        acked: tuple[str, ...] = (),
        down: tuple[str, ...] = (),
        outcome: Outcome | None = None,
    ) -> None:
        super().__init__(message, outcome=outcome)
        self.required = required
        self.acked = acked
        self.down = down

    def facts(self) -> dict[str, object]:
        return {"required": self.required, "acked": list(self.acked), "down": list(self.down)}


class NodeUnavailable(DynamoError, ConnectionError):
    """There is no connection, or it was lost. ``reasons`` has the reason for each address."""

    retryable = True
    outcome: Outcome = "unknown"

    def __init__(
        self,
        message: str,
        *,
        reasons: dict[str, str] | None = None,
        outcome: Outcome | None = None,
    ) -> None:
        super().__init__(message, outcome=outcome)
        self.reasons = dict(reasons or {})

    def facts(self) -> dict[str, object]:
        return {"reasons": self.reasons}


class DeadlineExceeded(DynamoError, TimeoutError):
    """The call did not end within its timeout. A write may have happened."""

    retryable = True
    outcome: Outcome = "unknown"


class WriteExpired(DynamoError):
    """A write to a strong bucket reached its coordinator too late to be applied.

    Clients send such a write again by themselves if it is known not to have happened. You see this
    error only when that fails, or when the ``outcome`` is ``"unknown"``. ``now_ms`` is the time
    from which the client takes its next write id.
    """

    def __init__(self, message: str, *, now_ms: int = 0, outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.now_ms = now_ms

    def facts(self) -> dict[str, object]:
        return {"now_ms": self.now_ms}


class Overloaded(DynamoError):
    """Refused before any work was done: try again after ``retry_after`` seconds."""

    retryable = True

    def __init__(
        self, message: str, *, retry_after: float = 0.1, outcome: Outcome | None = None
    ) -> None:
        super().__init__(message, outcome=outcome)
        self.retry_after = retry_after

    def facts(self) -> dict[str, object]:
        return {"retry_after": self.retry_after}


class SiblingsFound(DynamoError):
    """One value was asked for and there are ``count``: merge them, and put the result."""

    def __init__(self, message: str, *, count: int) -> None:
        super().__init__(message)
        self.count = count

    def facts(self) -> dict[str, object]:
        return {"count": self.count}


class SomeFailed(DynamoError):
    """Some of the keys that were written at once failed: ``errors`` has the error of each.

    The other keys were written. ``outcome`` is ``"unknown"`` if that of any error is.
    """

    def __init__(self, errors: Mapping[str | bytes, DynamoError]) -> None:
        key, first = next(iter(errors.items()))
        others = len(errors) - 1
        more = f", and {others} other key{'s' if others > 1 else ''}" if others else ""
        is_unknown = any(error.outcome == "unknown" for error in errors.values())
        super().__init__(
            f"{key!r}: {first.message}{more}", outcome="unknown" if is_unknown else "not_applied"
        )
        self.errors = dict(errors)


class TooManySiblings(DynamoError):
    """A put would leave too many siblings: get the key, merge its values, put with the context."""

    def __init__(self, message: str, *, count: int, limit: int) -> None:
        super().__init__(message)
        self.count = count
        self.limit = limit

    def facts(self) -> dict[str, object]:
        return {"count": self.count, "limit": self.limit}


class InvalidRequest(DynamoError, ValueError):
    """The request can never succeed: a wrong key, value, bucket name, quorum or setting."""


class PermissionDenied(DynamoError, PermissionError):
    """The credential is wrong, or its user may not do this."""


class WrongState(DynamoError):
    """The node or the cluster is in a state in which it refuses this."""


class ConditionFailed(WrongState):
    """The key has been written since the caller has read it, and this write asked for that."""

    found: Any = None
    """In a strong bucket what there is now, as a get returns it; None elsewhere."""

    def __init__(
        self,
        message: str,
        *,
        record: str = "",
        now_ms: int = 0,
        age_ms: int = 0,
        waiters_ahead: int = 0,
        outcome: Outcome | None = None,
    ) -> None:
        """``record`` is what there is now, encoded, as base64; empty if there is nothing.

        ``now_ms`` is the time by which its values expire, and 0 where the node says nothing of the
        key. If the key is a lock, ``age_ms`` is a lower bound on the age of its value, and
        ``waiters_ahead`` is the number of clients that have waited longer for it.
        """
        super().__init__(message, outcome=outcome)
        self.record = record
        self.now_ms = now_ms
        self.age_ms = age_ms
        self.waiters_ahead = waiters_ahead

    def facts(self) -> dict[str, object]:
        return {
            "record": self.record,
            "now_ms": self.now_ms,
            "age_ms": self.age_ms,
            "waiters_ahead": self.waiters_ahead,
        }


class Locked(WrongState):
    """Another program holds the lock, and has not released it in time."""

    retryable = True
    holder: str = ""
    """The holder's host name and process id, such as ``"web1:4711"``, or a random id if the holder
    runs release 0.3. Empty if the lock is about to pass to a program that has waited longer."""

    def __init__(self, message: str, *, holder: str = "", outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.holder = printable(holder)

    def facts(self) -> dict[str, object]:
        return {"holder": self.holder}


class LockLost(WrongState):
    """The lock was not renewed in time, and another program has taken it since."""


class NodeRemoved(WrongState):
    """This node has left its cluster or was removed from it, which is final.

    Started on an empty directory it can join as a new node. ``standing`` is that of the node that
    has refused this one (`dynamo_py.cluster.joining.removal`), or empty.
    """

    def __init__(self, message: str, *, standing: str = "", outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.standing = standing

    def facts(self) -> dict[str, object]:
        return {"standing": self.standing}


class ProtocolError(DynamoError):
    """The other side sent what the protocol does not allow, or speaks another version of it."""


class StorageError(DynamoError):
    """A node could not read or write its disk. Another node may be able to do it."""

    retryable = True
    outcome: Outcome = "unknown"


class Damaged(StorageError):
    """A record is there, but its checksum is wrong."""

    retryable = False


class DiskFull(StorageError):
    """The disk is full: the node refuses writes until there is room."""


class SyncFailed(StorageError):
    """An fsync failed: the node refuses writes until it is restarted.

    A second fsync that succeeds would prove nothing about the pages that the first one lost
    (Rebello et al. 2020, "Can Applications Recover from fsync Failures?").
    """
