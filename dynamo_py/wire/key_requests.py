"""Groups of the client requests that read or write keys, such as all writes or all bulk requests.

The groups are derived from each message's `AboutKeys` declaration. They are tuples that are built
once, so checking whether a message is in a group takes a single `isinstance` call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.finding import Find
from dynamo_py.wire.client.transactions import Commit
from dynamo_py.wire.client.values import Put, Scan
from dynamo_py.wire.codec import decode_body  # This also declares all requests of clients.
from dynamo_py.wire.locks import LOCK_PREFIX
from dynamo_py.wire.messages import DECLARED, NUMBERS, AboutKeys, Message, Traced


class OfOneKey(Protocol):
    """A request about a single key, which is declared with the scope ``key``."""

    @property
    def key(self) -> bytes:
        """The routing key."""


class Bulk(Protocol):
    """A request that lists several keys, which is declared with the scope ``bulk``."""

    @property
    def first_key(self) -> bytes | None:
        """The key that the client uses to choose a node, or None if the request is empty."""

    @property
    def upload_bytes(self) -> int:
        """The number of bytes that count towards the node's upload quota."""


class Aged(Protocol):
    """A request that counts its retries, which is declared with ``is_aged``."""

    @property
    def attempt(self) -> int:
        """The number of earlier attempts that may have been applied."""


class Routed(Protocol):
    """A request that carries the client's ring digest, which is declared with ``is_routed``."""

    @property
    def ring(self) -> int:
        """The digest of the ring that the client used to choose the node."""


def _declared(has_trait: Callable[[AboutKeys], bool]) -> tuple[type[Any], ...]:
    declared = ((kind, DECLARED[kind].about_keys) for kind in NUMBERS)
    return tuple(kind for kind, about in declared if about is not None and has_trait(about))


ABOUT_KEYS: tuple[type[Message], ...] = _declared(lambda about: True)
"""All requests about keys. A drained node rejects them."""
OF_ONE_KEY: tuple[type[OfOneKey], ...] = _declared(lambda about: about.scope == "key")
BULK: tuple[type[Bulk], ...] = _declared(lambda about: about.scope == "bulk")
UPLOAD_PERMITS: tuple[type[Message], ...] = _declared(lambda about: about.scope == "upload")
WRITES: tuple[type[Message], ...] = _declared(lambda about: about.writes)
COORDINATED: tuple[type[Message], ...] = _declared(lambda about: about.is_coordinated)
ROUTED: tuple[type[Routed], ...] = _declared(lambda about: about.is_routed)
AGED: tuple[type[Aged], ...] = _declared(lambda about: about.is_aged)
"""The requests that `dynamo_py.wire.client.values.repeated` accepts."""
PACED = frozenset(kind for kind, declared in DECLARED.items() if declared.delivery.is_paced)


def completes_a_call(message: Message) -> bool:
    """Return whether rejecting ``message`` would waste an earlier read or an earlier attempt."""
    if isinstance(message, Put):
        return bool(message.context or message.if_unchanged or message.attempt)
    if isinstance(message, Scan):  # Any page but the first, or a read from an open snapshot.
        return bool(message.partition or message.start or message.cut)
    if isinstance(message, Find):
        return bool(message.start)
    return type(message) is Commit


def is_repeatable(message: Message) -> bool:
    """Return whether a retry can apply ``message`` if its first attempt was lost on the way."""
    message = _untraced(message)
    return not (isinstance(message, Put) and message.data_type and not is_strong(message.key))


def releases_a_lock(message: Message) -> bool:
    """Return whether ``message`` deletes a lock's claim."""
    put = _untraced(message)
    return isinstance(put, Put) and put.key.startswith(LOCK_PREFIX) and put.value is None


def _untraced(message: Message) -> Message:
    return decode_body(message.number, message.body) if isinstance(message, Traced) else message


def scope_of(message: Message) -> bytes:
    """Return the request's first routing key or prefix, which starts with its bucket's name."""
    if isinstance(message, OF_ONE_KEY):
        return message.key
    if isinstance(message, BULK):
        return message.first_key or b""
    return message.bucket if isinstance(message, Find) else getattr(message, "prefix", b"")
