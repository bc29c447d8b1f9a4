"""Errors as messages: how `dynamo_py.errors` are sent to the other side of a connection.

An error keeps its class, its message, its outcome and its facts. One that only a module knows is
sent as the nearest class of `dynamo_py.errors`. A class that this side does not know, of a newer
node, becomes a plain `DynamoError`.
"""

from __future__ import annotations

from typing import Any, cast

import msgspec

from dynamo_py import errors
from dynamo_py.errors import DynamoError, Outcome, ProtocolError
from dynamo_py.wire.messages import Failure

_FACTS: dict[type[DynamoError], dict[str, tuple[Any, Any]]] = {
    errors.QuorumNotMet: {
        "required": (int, 0),
        "acked": (tuple[str, ...], ()),
        "down": (tuple[str, ...], ()),
    },
    errors.NodeUnavailable: {"reasons": (dict[str, str], {})},
    errors.Overloaded: {"retry_after": (float, 0.1)},
    errors.SiblingsFound: {"count": (int, 0)},
    errors.TooManySiblings: {"count": (int, 0), "limit": (int, 0)},
    errors.ConditionFailed: {
        "record": (str, ""),
        "now_ms": (int, 0),
        "age_ms": (int, 0),
        "waiters_ahead": (int, 0),
    },
    errors.WriteExpired: {"now_ms": (int, 0)},
    errors.NodeRemoved: {"standing": (str, "")},
}
"""The facts of errors that have any: the type of each, and what stands for a missing one."""
SETTLED = "settled"
"""The fact which says that no attempt of the write was applied, or ever will be."""
OF_CLIENTS = (errors.SomeFailed, errors.Locked, errors.LockLost)
"""What clients alone raise."""
_BY_NAME: dict[str, type[DynamoError]] = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, DynamoError) and kind not in OF_CLIENTS
}


def to_message(error: DynamoError) -> Failure:
    """``error`` as the answer to a request."""
    facts = cast(dict[str, Any], error.facts())
    if errors.is_settled(error):
        facts = facts | {SETTLED: 1}
    return Failure(_public_name(type(error)), error.message, error.outcome, facts)


def _public_name(kind: type[DynamoError]) -> str:
    return next(name for each in kind.__mro__ if (name := each.__name__) in vars(errors))


def to_error(failure: Failure) -> DynamoError:
    """The error that ``failure`` stands for, to be raised.

    Raises `ProtocolError` if a fact has another type than in an error of that class.
    """
    kind = _BY_NAME.get(failure.kind, DynamoError)
    try:
        facts = {
            name: msgspec.convert(failure.facts.get(name, default), type_)
            for name, (type_, default) in _FACTS.get(kind, {}).items()
        }
    except msgspec.ValidationError as wrong:
        raise ProtocolError(f"a {failure.kind} failure with wrong facts: {wrong}") from None
    error = kind(failure.message, **facts)
    if failure.outcome in ("not_applied", "unknown"):
        error.outcome = cast(Outcome, failure.outcome)
    return errors.settled(error) if failure.facts.get(SETTLED) else error
