"""Conversion between exceptions and `Failure` messages.

An error keeps its class, message, outcome and facts (machine-readable details) on the way to the
other side. An error class that is defined outside `dynamo_py.errors` is sent as its nearest base
class in that module. If a newer node sends a class that this release does not know, the error
becomes a plain `DynamoError`.
"""

from __future__ import annotations

from typing import Any, cast

import msgspec

from dynamo_py import errors
from dynamo_py.errors import DynamoError, Outcome, ProtocolError
from dynamo_py.runtime.observability.printable import MESSAGE_CHARACTERS_MAX, one_line, shortened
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
        "part": (int | None, None),
        "is_held": (int, 0),
    },
    errors.WriteExpired: {"now_ms": (int, 0)},
    errors.NodeRemoved: {"standing": (str, "")},
}
"""The facts that each error class carries, with the type of each fact and the default to use if it
is missing."""
SETTLED = "settled"
"""The name of the fact which says that no attempt of the write was applied, or ever will be."""
CAUSE, SUBJECT = "cause", "subject"
"""The names of the facts that carry the arguments of `errors.with_cause`."""
OF_CLIENTS = (errors.SomeFailed, errors.Locked, errors.LockLost, errors.UnreadableValue)
"""The errors that are raised only by the client library, and are never sent by a node."""
_BY_NAME: dict[str, type[DynamoError]] = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, DynamoError) and kind not in OF_CLIENTS
}


def to_message(error: DynamoError) -> Failure:
    """Convert ``error`` to the `Failure` message that is sent as a reply.

    The error's *facts* are its machine-readable details. Two more are added if they apply: that no
    attempt of the write was or will be applied (`SETTLED`), and the error's typed cause.
    """
    facts = cast(dict[str, Any], error.facts())
    if errors.is_settled(error):
        facts = facts | {SETTLED: 1}
    cause, subject = errors.stated_cause(error)
    if cause:
        facts = facts | {CAUSE: cause, SUBJECT: shortened(subject, MESSAGE_CHARACTERS_MAX)}
    # A message can have grown since its error was created.
    return Failure(public_name(type(error)), one_line(error.message), error.outcome, facts)


def public_name(kind: type[DynamoError]) -> str:
    """Return the name under which a client sees errors of this class."""
    return next(name for each in kind.__mro__ if (name := each.__name__) in vars(errors))


def to_error(failure: Failure) -> DynamoError:
    """Convert a `Failure` message to the exception that the caller should raise.

    Raises `ProtocolError` if one of the failure's facts has the wrong type for its error class.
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
    # An outcome that this release does not know leaves the default of the error's class.
    if failure.outcome in ("not_applied", "unknown"):
        error.outcome = cast(Outcome, failure.outcome)
    if cause := failure.facts.get(CAUSE):
        errors.with_cause(error, str(cause), str(failure.facts.get(SUBJECT, "")))
    # "Settled" means that no attempt of the write was applied, or ever will be.
    return errors.settled(error) if failure.facts.get(SETTLED) else error
