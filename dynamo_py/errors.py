"""The exceptions that the store raises. All of them derive from `DynamoError`.

Every error has two attributes that help a caller decide whether to retry:

- ``retryable``: whether the same call may succeed later.
- ``outcome``: whether a write may have been applied. ``"not_applied"`` means that it was not.
  ``"unknown"`` means that a replica may hold the write, and that it may still spread to the others.
  A missed quorum therefore has an *unknown* outcome, not a failed one (DeCandia et al. 2007,
  section 4.5).

`dynamo_py.wire.failures` encodes these errors to send them over a connection.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal

import msgspec

from dynamo_py.runtime.observability.printable import excerpt, one_line, printable
from dynamo_py.value_types import V_co

if TYPE_CHECKING:
    from dynamo_py.client.results import Fetched

UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""The exceptions that msgspec raises for malformed input, which may come from an untrusted peer."""

Outcome = Literal["not_applied", "unknown"]
"""The fate of a write that raised an error. See `DynamoError`."""


class DynamoError(Exception):
    """The base class of all errors that the store raises.

    Check ``retryable`` and ``outcome`` to decide whether it is safe to retry the call. A subclass
    lists these two attributes only if their defaults differ from those of its base class.
    """

    retryable: ClassVar[bool] = False
    """Whether the same call may succeed later."""
    outcome: Outcome = "not_applied"
    """Whether a failed write may have taken effect. ``"not_applied"`` means that it was not applied
    and never will be. ``"unknown"`` means that it may have been applied, or may still be."""
    _is_settled = False
    _cause = ("", "")

    def __init__(self, message: str, *, outcome: Outcome | None = None) -> None:
        super().__init__(one_line(message))
        if outcome is not None:
            self.outcome = outcome

    def __reduce__(self) -> tuple[object, ...]:
        """Preserve the attributes in copies and pickles. By default, only ``args`` would
        survive."""
        return _rebuilt, (type(self), self.args, self.__dict__)

    @property
    def message(self) -> str:
        """A one-line explanation of what happened and what to do next. Unprintable characters in it
        are escaped, and long input is shortened."""
        return str(self.args[0])

    def facts(self) -> dict[str, object]:
        """Return the attributes that are specific to this class of error, as a JSON-ready dict."""
        return {}


def without_frames[E: BaseException](error: E) -> E:
    """Remove the tracebacks from ``error`` and its causes, and return it.

    The frames of a traceback keep all their local variables alive, including large values and often
    the error itself. Such a reference cycle stays in memory for up to an hour (see
    `dynamo_py.runtime.loop.garbage`). Call this before you store an error or send it as a reply.
    """
    cause: BaseException | None = error
    while cause is not None:
        cause.__traceback__ = None
        cause = cause.__cause__ or cause.__context__
    return error


def settled[D: DynamoError](error: D) -> D:
    """Mark a write's rejection as final: no attempt of the write was applied, or ever will be."""
    error._is_settled = True
    return error


def is_settled(error: DynamoError) -> bool:
    """Return whether ``error`` was marked by `settled`."""
    return error._is_settled


def with_cause[D: DynamoError](error: D, kind: str, subject: str = "") -> D:
    """Give ``error`` a cause that our own code can test for, instead of reading its message.

    See `dynamo_py.wire.reasons.kinds.Cause` for the kinds and their subjects.
    """
    error._cause = (kind, subject)
    return error


def stated_cause(error: DynamoError) -> tuple[str, str]:
    """Return the kind and the subject from `with_cause`. Both are empty if there is no cause."""
    return error._cause


def with_final_outcome[D: DynamoError](
    error: D, *, is_write: bool = True, has_earlier_attempt: bool = False
) -> D:
    """Turn the error of one attempt into the error of the whole request, correcting its outcome.

    Only this function and `after_earlier_step` change an outcome. Pass ``is_write=False`` if the
    request cannot have changed anything, and ``has_earlier_attempt=True`` if an earlier attempt may
    have been applied, or may still be. If the outcome changes, the result is a copy, because the
    requests of a batch share their errors.
    """
    outcome: Outcome = error.outcome
    # A settled error guarantees that no attempt was applied, or ever will be.
    if error._is_settled or not is_write:
        outcome = "not_applied"
    elif has_earlier_attempt:
        outcome = "unknown"
    if outcome == error.outcome:
        return error
    args, warning = error.args, " (but an earlier attempt may have been applied)"
    if outcome == "unknown":  # The original message may advise a retry.
        args = (error.message + warning,)
    elif error.message.endswith(warning):
        args = (error.message.removesuffix(warning),)
    return _rebuilt(type(error), args, error.__dict__ | {"outcome": outcome})


def after_earlier_step[D: DynamoError](error: D) -> D:
    """Turn the error of one step into the error of a call whose earlier steps may be applied."""
    if error.outcome == "unknown":
        return error
    args = (f"{error.message} (but an earlier step may have been applied)",)
    return _rebuilt(
        type(error), args, error.__dict__ | {"outcome": "unknown", "_is_settled": False}
    )


def _rebuilt[D: DynamoError](
    kind: type[D], args: tuple[object, ...], attributes: dict[str, object]
) -> D:
    error = kind.__new__(kind)
    error.args = args
    error.__dict__.update(attributes)
    return error


class QuorumNotMet(DynamoError):
    """Too few replicas replied to meet the read or write quorum. A write may still be applied."""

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
        """The number of replicas that had to reply."""
        self.acked = acked
        """The names of the nodes that replied."""
        self.down = down
        """The names of the nodes that are down, if they are why the quorum cannot be met."""

    def facts(self) -> dict[str, object]:
        return {"required": self.required, "acked": list(self.acked), "down": list(self.down)}


class NodeUnavailable(DynamoError, ConnectionError):
    """No node could be reached, or the connection was lost.

    Check ``outcome`` to see whether a write may have been applied.
    """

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
        """The reason why each address failed, by address."""

    def facts(self) -> dict[str, object]:
        return {"reasons": self.reasons}


class DeadlineExceeded(DynamoError, TimeoutError):
    """The call did not finish within its timeout. A write may still be applied."""

    retryable = True
    outcome: Outcome = "unknown"


class WriteExpired(DynamoError):
    """A write to a strong bucket reached its coordinator too late to be applied.

    The client resends such a write automatically if it is known not to have been applied. You see
    this error only if resending fails too, or if the ``outcome`` is ``"unknown"``.
    """

    def __init__(self, message: str, *, now_ms: int = 0, outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.now_ms = now_ms
        """The cluster's time in milliseconds since 1970. The client puts this time into the id of
        its next write, so that the write does not look too old again."""

    def facts(self) -> dict[str, object]:
        return {"now_ms": self.now_ms}


class Overloaded(DynamoError):
    """A node was too busy, and rejected the request without starting it.

    Retry after ``retry_after`` seconds.
    """

    retryable = True

    def __init__(
        self, message: str, *, retry_after: float = 0.1, outcome: Outcome | None = None
    ) -> None:
        super().__init__(message, outcome=outcome)
        self.retry_after = retry_after
        """The number of seconds to wait before you retry."""

    def facts(self) -> dict[str, object]:
        return {"retry_after": self.retry_after}


class SiblingsFound(DynamoError):
    """You asked for one value, but the key has ``count`` conflicting values (siblings).

    Merge the values and put the result with the context of your read, or use a resolver.
    """

    def __init__(self, message: str, *, count: int) -> None:
        super().__init__(message)
        self.count = count
        """The number of values that the key has."""

    def facts(self) -> dict[str, object]:
        return {"count": self.count}


class SomeFailed(DynamoError):
    """A bulk write or delete failed for some keys.

    All other keys were written. ``outcome`` is ``"not_applied"`` only if the call has written no
    key at all. Each of the errors has the outcome for its own key.
    """

    def __init__(
        self, errors: Mapping[str | bytes, DynamoError], *, is_partial: bool = False
    ) -> None:
        """``is_partial`` means that the call has succeeded for at least one other key."""
        key, first = next(iter(errors.items()))
        others = len(errors) - 1
        noun = "keys" if others > 1 else "key"
        more = f", and {others} other {noun}" if others else ""
        is_unknown = is_partial or any(error.outcome == "unknown" for error in errors.values())
        outcome: Outcome = "unknown" if is_unknown else "not_applied"
        super().__init__(f"{excerpt(key)}: {first.message}{more}", outcome=outcome)
        self.errors = dict(errors)
        """The error of each key that failed, by key."""


class TooManySiblings(DynamoError):
    """A put was rejected because it would leave the key with too many siblings.

    Read the key, merge its values, and put the result with the context of that read.
    """

    def __init__(self, message: str, *, count: int, limit: int) -> None:
        super().__init__(message)
        self.count = count
        """The number of siblings that the put would have left."""
        self.limit = limit
        """The maximum number of siblings. Their total size is limited too, so ``count`` may be
        below this number."""

    def facts(self) -> dict[str, object]:
        return {"count": self.count, "limit": self.limit}


class InvalidRequest(DynamoError, ValueError):
    """A key, value, bucket name, quorum or setting is invalid, so the request can never succeed."""


class UnreadableValue(InvalidRequest):
    """A stored value does not fit the bucket's model, or a custom codec cannot decode it.

    You can still overwrite or delete the key. A scan that raises this error continues with the next
    key if you iterate over it again.
    """

    key: str | bytes = ""
    """The key that holds the value."""
    field: str = ""
    """The path of the field that does not fit, such as ``"address.city"``. Empty if the error is
    about the value as a whole."""

    def __init__(self, message: str, *, key: str | bytes = "", field: str = "") -> None:
        super().__init__(message)
        self.key = key
        self.field = field

    def facts(self) -> dict[str, object]:
        key = self.key if isinstance(self.key, str) else self.key.decode(errors="backslashreplace")
        return {"key": key, "field": self.field}


def naming_key(error: UnreadableValue, key: str | bytes) -> UnreadableValue:
    """Return a copy of a codec's ``error`` that names ``key``, which the codec does not know."""
    return UnreadableValue(f"the value of {key!r} {error.message}", key=key, field=error.field)


class PermissionDenied(DynamoError, PermissionError):
    """The credential is wrong, or the user lacks the right that this request needs."""


class WrongState(DynamoError):
    """The key, node or cluster is not in a state that allows the request."""


class ConditionFailed(WrongState, Generic[V_co]):
    """The condition of a write was false: the key has changed, or ``if_absent`` found a value.

    To tell a type checker the model of ``found``, write ``except ConditionFailed[User] as error:``.
    This catches the same errors as ``except ConditionFailed``.

    Programs normally need only ``found``. The client uses the other attributes to implement
    updates, locks and transactions.
    """

    found: Fetched[V_co] | Any = None
    """The key's current state as a `Fetched`, in a strong bucket or after a failed ``if_absent``.
    None otherwise, and if the current value cannot be read or decoded."""

    if not TYPE_CHECKING:

        def __class_getitem__(cls, model: object) -> type:
            """Return the class itself, because an ``except`` clause accepts no generic alias."""
            return cls

    def __init__(
        self,
        message: str,
        *,
        record: str = "",
        now_ms: int = 0,
        age_ms: int = 0,
        waiters_ahead: int = 0,
        part: int | None = None,
        is_held: bool = False,
        outcome: Outcome | None = None,
    ) -> None:
        super().__init__(message, outcome=outcome)
        self.record = record
        """The key's current record in base64, from which ``found`` is decoded. Empty if the key has
        no record."""
        self.now_ms = now_ms
        """The node's time in milliseconds since 1970, which determines whether the record's values
        have expired. It is 0 if the node did not report the key's state."""
        self.age_ms = age_ms
        """If the key is a lock, a lower bound on the age of the lock's value, in milliseconds."""
        self.waiters_ahead = waiters_ahead
        """If the key is a lock, the number of clients that have waited longer for it."""
        self.part = part
        """If a transaction's commit failed, the index of the conflicting key among the keys of that
        commit. Otherwise None."""
        self.is_held = bool(is_held)
        """Whether the commit failed because another transaction has locked that key."""

    def facts(self) -> dict[str, object]:
        facts: dict[str, object] = {
            "record": self.record,
            "now_ms": self.now_ms,
            "age_ms": self.age_ms,
            "waiters_ahead": self.waiters_ahead,
        }
        # Only a commit has the last two facts. `wire.failures` declares both as integers.
        if self.part is not None:
            facts["part"] = self.part
        if self.is_held:
            facts["is_held"] = 1
        return facts


class Locked(WrongState):
    """Another program holds the lock, and did not release it while you were waiting."""

    retryable = True
    holder: str = ""
    """The holder's host name and process id, such as ``"web1:4711"``. Empty if the lock is about
    to pass to a program that has waited longer."""

    def __init__(self, message: str, *, holder: str = "", outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.holder = printable(holder)

    def facts(self) -> dict[str, object]:
        return {"holder": self.holder}


class LockLost(WrongState):
    """You no longer hold the lock: it was deleted, or it expired and another program took it."""


class CursorExpired(WrongState):
    """A change feed cannot resume from this cursor without missing changes.

    Discard the state that you have built from the feed, and start again without a cursor.
    """


class SnapshotLost(WrongState):
    """The nodes can no longer show the state of a snapshot.

    The results that you have read so far were correct. To get the rest, take a new snapshot and
    read everything again.
    """


class NodeRemoved(WrongState):
    """This node has left its cluster or was removed from it, and cannot return.

    If you start it with an empty data directory, it can join as a new node. ``standing`` is the
    rank of the node that rejected this node, or empty. The rank decides which node stops if two
    nodes have removed each other (see `dynamo_py.cluster.joining.removal`).
    """

    def __init__(self, message: str, *, standing: str = "", outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.standing = standing

    def facts(self) -> dict[str, object]:
        return {"standing": self.standing}


class ProtocolError(DynamoError):
    """The other side violated the protocol, or uses an incompatible version of it."""


class StorageError(DynamoError):
    """A node could not read or write its disk. The request may succeed on another node."""

    retryable = True
    outcome: Outcome = "unknown"


class Damaged(StorageError):
    """Stored data is damaged or lost, for example because a record failed its checksum."""

    retryable = False


def only_replica_damaged(subject: str, *, outcome: Outcome = "not_applied") -> Damaged:
    """Return the error for damage that no node can repair. ``subject`` names the affected data."""
    return Damaged(
        f"the only replica of {subject} is damaged on disk: run `dyn-cli salvage`, or restore a"
        " backup",
        outcome=outcome,
    )


class DiskFull(StorageError):
    """A node's disk is full. The node rejects writes until space becomes available."""


class SyncFailed(StorageError):
    """An fsync failed on a node. The node rejects writes until it is restarted.

    The node does not retry, because a successful second fsync would prove nothing about the pages
    that the first one lost (Rebello et al. 2020, "Can Applications Recover from fsync Failures?").
    """
