"""The base classes and decorators for messages, and the messages for handshakes and failures.

`dynamo_py.wire.client` defines the requests of clients, and `dynamo_py.wire.peer` defines the
requests between nodes. A message is encoded as an array of its fields, in declaration order. A
request names the type of its reply by inheriting from ``Request[Reply]``. A decorator declares
everything else: the message's number, which is never reused, whether clients or nodes send it,
whether it changes state, and the right that it requires.

To add a field, put it last and give it a default. Decoders reject anything that they do not know,
so a new field or message needs a new protocol level (see `dynamo_py.wire.levels`). In the
decorator, ``since`` is the level that introduced the message, and ``fields_before`` lists its
number of fields at level 0, level 1 and so on.

`tools/message_tables.py` generates the manual's message tables from the docstrings of these classes
and their fields, so write them for the author of a client in another language.

In all messages, a ``key`` is a routing key (bucket name, NUL byte, key). A ``record`` or
``context`` is encoded by `dynamo_py.causality.codec`. A node id has 16 bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Literal, NamedTuple, get_args

import msgspec
from msgspec import Meta

from dynamo_py.causality.write_ids import STRONG_SEQUENCE_BYTES
from dynamo_py.config import BUCKET_BYTES_MAX, KEY_BYTES_MAX
from dynamo_py.wire.rights import ANY_USER, Need, Rights

NodeId = Annotated[bytes, Meta(min_length=16, max_length=16)]
RoutingKey = Annotated[bytes, Meta(min_length=3, max_length=BUCKET_BYTES_MAX + 1 + KEY_BYTES_MAX)]
"""A routing key whose length is checked on decoding, for messages whose key is stored without
further validation."""
Name = Annotated[str, Meta(min_length=1, max_length=64)]
Address = Annotated[str, Meta(max_length=256)]
Counter = Annotated[int, Meta(ge=0)]
Span = Annotated[int, Meta(ge=0, le=2**53)]
"""A duration or a point in time, in milliseconds. The upper limit ensures that its sum with the
current time fits into 64 bits."""
StrongSequence = Annotated[int, Meta(ge=0, le=2 ** (8 * STRONG_SEQUENCE_BYTES) - 1)]
"""The sequence number of a write to a strong key, which must fit into a write id."""


class Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base class of all messages. They are immutable, encoded as arrays and strictly
    decoded."""


class Request[A: Message](Message, frozen=True):
    """The base class of requests. The reply is a message of type ``A``, or a `Failure`."""


Shows = Callable[[str, Rights, Any, Any], Message]
"""A function that removes from a reply everything that the user may not see. Its arguments are the
user's name, the user's rights, the request and the reply."""


class AboutKeys(NamedTuple):
    """The traits of a client request that reads or writes keys.

    Clients and nodes use these traits to decide how to route, retry, admit and audit the request.
    `dynamo_py.wire.key_requests` groups the messages by trait.
    """

    scope: Literal["key", "bulk", "range", "upload"]
    """``key`` if the request names one key, ``bulk`` if it lists several keys, ``range`` if it
    searches a range of keys, or ``upload`` if it asks for permission to send a large value."""
    writes: bool = False
    """Whether the request carries values, and so may be large."""
    is_coordinated: bool = True
    """Whether the node coordinates the request among replicas. A starting node rejects such
    requests until it has confirmed that its data directory is not an old copy."""
    is_routed: bool = True
    """Whether the request carries the digest of the client's ring, which the node compares with its
    own."""
    is_aged: bool = False
    """Whether a retry carries its attempt number and the time since the first attempt."""

    def attributes(self) -> list[str]:
        """Return the names of the fields and properties that a message with these traits needs."""
        of_scope = {"key": ["key"], "bulk": ["first_key", "upload_bytes"]}
        return [
            *of_scope.get(self.scope, []),
            *(["ring"] if self.is_routed else []),
            *(["attempt", "age_ms"] if self.is_aged else []),
        ]


class Delivery(NamedTuple):
    """The traits by which a client routes and retries a request."""

    by: str = ""
    """The attribute that holds the routing key or the partition. Empty if any node will do."""
    to: Literal["primary", "nearest", "scanner", "arbiter", "fast arbiter"] = "primary"
    """The primary that is tried first. See `dynamo_py.client.transport.ordering`."""
    is_paced: bool = False
    """Whether a crowded client takes a slot when it sends the request. Puts, bulk calls,
    transactions and snapshots take theirs earlier. Long polls and operators' requests take none."""
    has_rounds: bool = False
    """Whether the arbiter runs several rounds for it, whichever node receives the request."""
    shares_cuts: bool = False
    """Whether concurrent requests share a cut, with which a second coordinator would compete."""
    uses_quota: bool = False
    """Whether each attempt counts towards a quota of the whole cluster."""
    skips_old_nodes: bool = False
    """Whether another node may serve the request after a node of an older release rejected it."""
    is_probed: bool = False
    """Whether a node must answer a probe first. The request has no write id, so a node that hangs
    would apply an abandoned attempt when it resumes, and could undo later changes."""
    if_unknown: str = ""
    """The requirement that the user is told if the nodes do not know the request."""


ANY_NODE = Delivery()
RECENT_NODE = Delivery(skips_old_nodes=True)
LIVE_NODE = Delivery(is_probed=True)
LIVE_RECENT_NODE = Delivery(skips_old_nodes=True, is_probed=True)


class FieldTest(NamedTuple):
    """Declares that a request changes state only for some values of one field."""

    field: str
    is_set: bool
    """Whether the request changes state if the field is true, or if it is false."""


def only_if(field: str) -> FieldTest:
    """Return the ``changes_state`` of a request that only reads unless ``field`` is set."""
    return FieldTest(field, is_set=True)


def unless(field: str) -> FieldTest:
    """Return the ``changes_state`` of a request that only reads if ``field`` is set."""
    return FieldTest(field, is_set=False)


class Declaration(NamedTuple):
    """The metadata of a message type, as declared by its decorator."""

    number: int
    since: int = 0
    """The protocol level that introduced the message."""
    needs: Need | None = None
    """The right that a client needs to send the message, or None if clients never send it."""
    shows: Shows | None = None
    nodes_ask: bool = False
    """Whether nodes send the message to each other."""
    about_keys: AboutKeys | None = None
    """The traits of a client request about keys, or None for any other message."""
    answer: type[Message] | None = None
    changes_state: bool | FieldTest = False
    """Whether the request can change keys, the cluster state, or a node's settings or duties. Such
    a request may have been applied even if no reply arrives."""
    delivery: Delivery = ANY_NODE


DECLARED: dict[type[Message], Declaration] = {}
NUMBERS: dict[type[Message], int] = {}
KINDS: dict[int, type[Message]] = {}
"""The messages that have been imported, by number. `dynamo_py.wire.topics` imports all of them."""
FIELDS_BEFORE: dict[type, tuple[int, ...]] = {}
"""For each message or nested type, the number of fields that it had at level 0, level 1 and
so on."""
RETIRED = (50, 51)
"""The numbers of the removed messages ``AskEmpty`` and ``Emptiness``, which must not be reused."""
ESCAPE = 255
"""The greatest number that fits into a frame's header. No message may have it, so that a later
level can use it to announce a longer number at the start of the body."""


def changes_state(asked: Message) -> bool:
    """Return whether this request can change state, according to its declaration."""
    declared = DECLARED[type(asked)].changes_state
    if isinstance(declared, FieldTest):
        return bool(getattr(asked, declared.field)) == declared.is_set
    return declared


def part[K: type](*, fields_before: tuple[int, ...]) -> Callable[[K], K]:
    """Return a decorator for a type that is nested in messages and has gained fields since
    level 0."""

    def declare(kind: K) -> K:
        FIELDS_BEFORE[kind] = fields_before
        return kind

    return declare


def message[M: type[Message]](
    number: int, *, since: int = 0, fields_before: tuple[int, ...] = ()
) -> Callable[[M], M]:
    """Return a decorator that declares a message other than a request, such as a reply."""
    return _declared(Declaration(number, since), fields_before)


def node_request[M: type[Message]](
    number: int,
    *,
    changes_state: bool | FieldTest,
    since: int = 0,
    fields_before: tuple[int, ...] = (),
) -> Callable[[M], M]:
    """Return a decorator that declares a request that only nodes send. See `request`."""
    declaration = Declaration(number, since, nodes_ask=True, changes_state=changes_state)
    return _declared(declaration, fields_before)


def request[M: type[Message]](
    number: int,
    *,
    changes_state: bool | FieldTest,
    needs: Need,
    about_keys: AboutKeys | None = None,
    delivery: Delivery = ANY_NODE,
    shows: Shows | None = None,
    nodes_ask: bool = False,
    since: int = 0,
    fields_before: tuple[int, ...] = (),
) -> Callable[[M], M]:
    """Return a decorator that declares a request that clients send.

    ``changes_state`` decides the outcome that a caller reports if no reply arrives. It has no
    default, because a wrong False would report an applied change as ``not_applied``.

    ``needs`` is the right that the client must have. ``shows`` removes from the reply everything
    that the user may not see. ``nodes_ask`` says whether nodes also send the request to each other.
    ``about_keys`` is required for a request that reads or writes keys.
    """
    declaration = Declaration(
        number,
        since,
        needs,
        shows,
        nodes_ask,
        about_keys,
        changes_state=changes_state,
        delivery=delivery,
    )
    return _declared(declaration, fields_before)


def _declared[M: type[Message]](
    declaration: Declaration, fields_before: tuple[int, ...]
) -> Callable[[M], M]:
    """Return a decorator that checks a message class, and registers it with its reply type."""

    def declare(kind: M) -> M:
        _check(kind, declaration)
        # The base class of a request is `Request[Reply]`.
        (base,) = getattr(kind, "__orig_bases__", (None,))
        answer = next(iter(get_args(base)), None)
        # If any user may send the request, its reply must be filtered or have no content.
        if declaration.needs is ANY_USER and declaration.shows is None and answer is not Done:
            raise TypeError(f"{kind.__name__} needs a right, or `shows`: any user may send it")
        DECLARED[kind] = declaration._replace(answer=answer)
        NUMBERS[kind] = declaration.number
        KINDS[declaration.number] = kind
        FIELDS_BEFORE[kind] = fields_before
        return kind

    return declare


def _check(kind: type, declaration: Declaration) -> None:
    """Raise `TypeError` if the number is taken, or if the declaration does not fit the class."""
    number = declaration.number
    if not 0 <= number < ESCAPE:
        raise TypeError(
            f"{kind.__name__}: choose a number below {ESCAPE}, which is reserved as the escape to"
            " longer numbers"
        )
    if number in RETIRED or number in KINDS:
        raise TypeError(f"{kind.__name__}: number {number} belongs to another message")
    needs = declaration.needs
    if needs is not None and needs.field and not hasattr(kind, needs.field):
        raise TypeError(f"{kind.__name__} has no {needs.field}, for which it needs a right")
    about = declaration.about_keys
    if about is not None:
        for name in about.attributes():
            if not hasattr(kind, name):
                raise TypeError(f"{kind.__name__} has no {name}, which its `about_keys` requires")
    if (by := declaration.delivery.by) and not hasattr(kind, by):
        raise TypeError(f"{kind.__name__} has no {by}, by which it is routed")
    changes = declaration.changes_state
    if isinstance(changes, FieldTest) and not hasattr(kind, changes.field):
        raise TypeError(f"{kind.__name__} has no {changes.field}, which `changes_state` names")
    if about is not None and about.writes and changes is False:
        raise TypeError(f"{kind.__name__} carries values, so it changes state")


@message(1)
class Hello(Message, frozen=True):
    """The first message on every connection, sent by the client or node that connects."""

    protocol: int
    """The protocol version, which must be 1."""
    role: Name
    """``client`` on the client port, or ``peer`` on the port for other nodes."""
    cluster: Name | None
    """The name of the cluster that the sender expects, or None to accept any cluster."""
    cluster_id: NodeId | None
    """The id of the expected cluster, or None if the sender does not know it yet. Clients of level
    0 always send None."""
    node: NodeId | None
    """The id of the connecting node. Clients send None."""
    name: Name
    """The name of the connecting node. A client can send any name, which is used only in logs."""
    proof: bytes = b""
    """The sender's handshake terms: a MessagePack map with its protocol level and, optionally, a
    credential."""

    def __repr__(self) -> str:
        """Omit ``proof``, which may contain a credential."""
        return f"Hello({self.role!r}, {self.name!r})"


@message(2)
class Welcome(Message, frozen=True):
    """The reply to a `Hello` that the node has accepted."""

    protocol: int
    """The protocol version, which is 1."""
    cluster: str
    """The name of the node's cluster."""
    cluster_id: NodeId | None
    """The id of the cluster, or None if the node has not joined a cluster yet."""
    node: NodeId
    """The id of the node."""
    name: str
    """The name of the node."""
    challenge: bytes = b""
    """The node's handshake terms: a MessagePack map with its protocol level."""


@message(3)
class Failure(Message, frozen=True):
    """The reply to a request that failed."""

    kind: str
    """The name of the error, such as ``QuorumNotMet``."""
    message: str
    """A one-line, human-readable description of the error."""
    outcome: str
    """``not_applied`` if the request has had no effect and never will, or ``unknown`` if it may
    have been applied or may be applied later."""
    facts: dict[str, int | float | str | list[str] | dict[str, str]]
    """Machine-readable details. The keys depend on ``kind``."""


@message(4)
class Done(Message, frozen=True):
    """The reply to a request that succeeded and has no result."""


@message(116, since=1)
class Traced(Message, frozen=True):
    """A wrapper that attaches a distributed tracing context to a request.

    The node replies as if it had received the inner request directly. If the node records traces,
    it adds its spans to this trace. The inner request cannot be another `Traced`.
    """

    traceparent: str
    """The trace id and the parent span, in the format of the W3C Trace Context ``traceparent``
    header."""
    number: Counter
    """The message number of the inner request."""
    body: bytes
    """The encoded body of the inner request."""
