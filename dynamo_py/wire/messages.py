"""The base of all messages, and those about connections and failures.

`dynamo_py.wire.client` has what clients ask, `dynamo_py.wire.peer` what nodes ask one another. A
message is the array of its fields in this order. A request names its answer as ``Request[Answer]``.
The decorator declares all else: the message's number, which is never given to another one, who
sends it, and the right that it needs.

A new field comes last, with a default. Decoders refuse what they do not know, so a new field, or a
new message, belongs to a new level (`dynamo_py.wire.levels`): ``since`` is that of the message, and
``fields_before`` has the number of fields at level 0, 1 and so on.

`tools/message_tables.py` writes the manual's tables from the classes and the texts below fields.

A ``key`` is a routing key (bucket, NUL, key); ``record`` and ``context`` are encoded by
`dynamo_py.causality.codec`; a ``node`` is a node's id, 16 bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar, get_args

import msgspec
from msgspec import Meta

from dynamo_py.config import BUCKET_BYTES_MAX, KEY_BYTES_MAX
from dynamo_py.wire.rights import ANY_USER, Need, Rights

NodeId = Annotated[bytes, Meta(min_length=16, max_length=16)]
RoutingKey = Annotated[bytes, Meta(min_length=3, max_length=BUCKET_BYTES_MAX + 1 + KEY_BYTES_MAX)]
"""For messages whose key is stored as it is."""
Name = Annotated[str, Meta(min_length=1, max_length=64)]
Address = Annotated[str, Meta(max_length=256)]
Counter = Annotated[int, Meta(ge=0)]
Span = Annotated[int, Meta(ge=0, le=2**53)]
"""Milliseconds, few enough to be added to the present time within 64 bits."""


class Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base of all messages: immutable, encoded by position, strictly decoded."""


A = TypeVar("A", bound=Message)


class Request(Message, Generic[A], frozen=True):
    """The base of messages that are answered: with an ``A``, or with a `Failure`."""


Shows = Callable[[str, Rights, Any, Any], Message]
"""Given a user, the user's rights, a request and its answer: the answer as the user may know it."""


class AboutKeys(NamedTuple):
    """The traits of a client request that reads or writes keys.

    Clients and nodes decide from these traits how to route, retry, admit and audit the request.
    `dynamo_py.wire.key_requests` groups the messages by trait.
    """

    scope: Literal["key", "bulk", "range", "upload"]
    """The request names one ``key``, lists several keys (``bulk``), searches a ``range`` of keys,
    or asks for permission to ``upload`` a large value."""
    writes: bool = False
    """Whether it carries values. It may then be large, and may be applied without a reply."""
    is_coordinated: bool = True
    """Whether the node coordinates it among replicas. A node rejects such a request until it knows
    that its data directory is not an old copy."""
    is_routed: bool = True
    """Whether it carries the digest of the client's ring, which the node compares with its own."""
    is_aged: bool = False
    """Whether a retry states its attempt number and the time since the first attempt."""

    def attributes(self) -> list[str]:
        """Return the names of the fields and properties that a message with these traits needs."""
        of_scope = {"key": ["key"], "bulk": ["first_key", "upload_bytes"]}
        return [
            *of_scope.get(self.scope, []),
            *(["ring"] if self.is_routed else []),
            *(["attempt", "age_ms"] if self.is_aged else []),
        ]


class Declaration(NamedTuple):
    """What a message is, beside its fields."""

    number: int
    since: int = 0
    """The level at which it was added."""
    needs: Need | None = None
    """The right that a client needs for it; None: clients do not send it."""
    shows: Shows | None = None
    nodes_ask: bool = False
    """Whether nodes send it to one another."""
    about_keys: AboutKeys | None = None
    """The traits of a client request about keys, or None for any other message."""
    answer: type[Message] | None = None


DECLARED: dict[type[Message], Declaration] = {}
FIELDS_BEFORE: dict[type, tuple[int, ...]] = {}
"""The number of fields that a message, or a part of one, had at level 0, 1 and so on."""
RETIRED = (50, 51)
"""The numbers of ``AskEmpty`` and ``Emptiness``, which no longer exist. They are not used again."""

K = TypeVar("K", bound=type)
M = TypeVar("M", bound=type[Message])


def part(*, fields_before: tuple[int, ...]) -> Callable[[K], K]:
    """Decorator: a part of messages that has gained fields."""

    def declare(kind: K) -> K:
        FIELDS_BEFORE[kind] = fields_before
        return kind

    return declare


def message(
    number: int, *, since: int = 0, fields_before: tuple[int, ...] = ()
) -> Callable[[M], M]:
    """Decorator: a message that is no request."""
    return _declared(Declaration(number, since), fields_before)


def node_request(
    number: int, *, since: int = 0, fields_before: tuple[int, ...] = ()
) -> Callable[[M], M]:
    """Decorator: a request between nodes."""
    return _declared(Declaration(number, since, nodes_ask=True), fields_before)


def request(
    number: int,
    *,
    needs: Need,
    about_keys: AboutKeys | None = None,
    shows: Shows | None = None,
    nodes_ask: bool = False,
    since: int = 0,
    fields_before: tuple[int, ...] = (),
) -> Callable[[M], M]:
    """Decorator: a request of clients.

    ``shows`` leaves out of the answer what the user may not know. ``nodes_ask`` says whether nodes
    send the request to one another as well.
    ``about_keys`` is required for a request that reads or writes keys.
    """
    declaration = Declaration(number, since, needs, shows, nodes_ask, about_keys)
    return _declared(declaration, fields_before)


def _declared(declaration: Declaration, fields_before: tuple[int, ...]) -> Callable[[M], M]:
    def declare(kind: M) -> M:
        number, needs = declaration.number, declaration.needs
        if number in RETIRED or any(each.number == number for each in DECLARED.values()):
            raise TypeError(f"{kind.__name__}: number {number} belongs to another message")
        if needs is not None and needs.field and not hasattr(kind, needs.field):
            raise TypeError(f"{kind.__name__} has no {needs.field}, for which it needs a right")
        for name in declaration.about_keys.attributes() if declaration.about_keys else ():
            if not hasattr(kind, name):
                raise TypeError(f"{kind.__name__} has no {name}, which its `about_keys` requires")
        (base,) = getattr(kind, "__orig_bases__", (None,))
        answer = next(iter(get_args(base)), None)
        if needs is ANY_USER and declaration.shows is None and answer is not Done:
            raise TypeError(f"{kind.__name__} needs a right, or `shows`: any user may send it")
        DECLARED[kind] = declaration._replace(answer=answer)
        FIELDS_BEFORE[kind] = fields_before
        return kind

    return declare


@message(1)
class Hello(Message, frozen=True):
    """The first frame on a connection, at either port."""

    protocol: int
    """The version of the protocol: 1."""
    role: Name
    """``client`` or ``peer``."""
    cluster: Name | None
    """The name of the cluster that is meant; None: any."""
    cluster_id: NodeId | None
    """Its id, once the side that connects knows it; clients of level 0 always send None."""
    node: NodeId | None
    """The id of the node that connects; clients send None."""
    name: Name
    """A node's name; a client's is free, and for log lines."""
    proof: bytes = b""
    """This side's terms, which state its level."""

    def __repr__(self) -> str:
        """Without the proof, which may hold a credential."""
        return f"Hello({self.role!r}, {self.name!r})"


@message(2)
class Welcome(Message, frozen=True):
    """The answer to a `Hello` that is accepted. ``challenge`` states the node's level."""

    protocol: int
    cluster: str
    cluster_id: NodeId | None
    """The cluster's id; None: the node has not joined one yet."""
    node: NodeId
    name: str
    challenge: bytes = b""
    """The node's terms, which state its level."""


@message(3)
class Failure(Message, frozen=True):
    """The answer to a failed request."""

    kind: str
    """The kind of the error."""
    message: str
    """One line for people."""
    outcome: str
    """``not_applied`` or ``unknown``."""
    facts: dict[str, int | float | str | list[str] | dict[str, str]]


@message(4)
class Done(Message, frozen=True):
    """The answer to a request that was carried out and returns nothing."""


@message(116, since=1)
class Traced(Message, frozen=True):
    """A request that belongs to a trace. It is answered as if it had come alone.

    It cannot hold another `Traced`. A node that records traces continues this one.
    """

    traceparent: str
    """The trace and the span, as in the HTTP header of this name (W3C Trace Context)."""
    number: Counter
    """The number of the request's message."""
    body: bytes
    """The body of that message."""
