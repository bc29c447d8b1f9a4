"""Counters, sets and maps: CRDTs, whose concurrent changes merge automatically.

The client sends only the operation, such as "add 1", and a node applies it to the stored state. The
client therefore does not need to read the key first, or to resolve siblings.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from numbers import Integral
from typing import TYPE_CHECKING, Any

import msgspec

from dynamo_py.causality.data_types import (
    AMOUNT_MAX,
    PATH_SEPARATOR,
    DataType,
    Operation,
    encode_change,
)
from dynamo_py.client import strong
from dynamo_py.client.foreign_names import needs_async
from dynamo_py.client.problems.degraded import log_degraded
from dynamo_py.client.properties import TtlLike
from dynamo_py.client.results import Fetched, fetched
from dynamo_py.client.routing.requests import Requests
from dynamo_py.client.timeouts import DEFAULT_S
from dynamo_py.client.updates.expiry import lifetime_of
from dynamo_py.client.values.refused_values import reason_and_advice
from dynamo_py.errors import ConditionFailed, DynamoError, InvalidRequest, WrongState
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.keys import SEPARATOR, named_key, text_or_bytes

Member = str | bytes | int
"""A member of a set."""

_encode = msgspec.msgpack.Encoder().encode


class TypedKey:
    """A key that holds one type of CRDT. Sends the operations and reads of that CRDT."""

    def __init__(
        self, requests: Requests, key: bytes, data_type: DataType, get: Callable[..., Any]
    ) -> None:
        """``key`` is the routing key (bucket name and key), and ``get`` is a call that reads it."""
        self._requests = requests
        self._key = key
        self._data_type = data_type
        self._get = get

    def __str__(self) -> str:
        return named_key(self._key)

    async def change(
        self,
        change: Operation,
        ttl: TtlLike,
        timeout_s: float,
        bounds: wire.CounterBounds | None = None,
    ) -> wire.Stored:
        """Send the operation ``change`` to a node, which applies it."""
        if timeout_s is DEFAULT_S:
            timeout_s = self._requests.default_timeout.call_s
        lifetime = lifetime_of(ttl)
        message = wire.Put(
            self._key,
            encode_change(change),
            context=b"",
            write_id=b"",  # `Writes.put` assigns the id.
            attempt=0,
            quorum=wire.Quorum(),
            ring=self._requests.ring_digest,
            ttl_ms=lifetime.ttl_ms,
            data_type=self._data_type,
            expires_ms=lifetime.expires_ms,
            bounds=bounds,
        )
        try:
            done = await self._requests.writes.put(self._requests.ask, message, timeout_s)
        except ConditionFailed as error:
            # A counter would have left its bounds. Attach its current value to the error.
            if (now := strong.found_by(error)) is not None:
                key = text_or_bytes(self._key.partition(SEPARATOR)[2])
                error.found = fetched(key, now, bytes)
            raise
        except DynamoError as error:
            self._requests.report_failure("put", self._key, error)
            raise
        if done.degraded:
            log_degraded(self._data_type, self._key, self._requests.monotonic())
        return done

    async def value(self, missing: Any, timeout_s: float) -> Any:
        """Return the value, or ``missing``. Raises `WrongState` if the key holds another type."""
        found: Fetched = await self._get(timeout=timeout_s)
        if found.degraded:
            log_degraded(self._data_type, self._key, self._requests.monotonic())
        value = found.one(missing)
        for sibling in found.siblings:
            if sibling.type != self._data_type:
                what = f"a {sibling.type}" if sibling.type else "a plain value"
                raise WrongState(f"{found.key!r} holds {what}, not a {self._data_type}")
        return value


class Counter:
    """An integer that any number of clients can add to concurrently. See `Bucket.counter`."""

    def __init__(self, key: TypedKey) -> None:
        self._key = key

    def __repr__(self) -> str:
        return f"<Counter {self._key}>"

    async def add(
        self,
        amount: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl: TtlLike = None,
        timeout: float = DEFAULT_S,
    ) -> int:
        """Add ``amount``, which may be negative, and return the new value.

        A new counter starts at 0. With ``ttl``, the counter expires that many seconds after its
        first addition, so it counts the events in a fixed time window. ``ttl=NEVER`` removes the
        expiry time. The bucket's TTL applies only to a new counter. Outside a strong bucket, two
        calls can return the same value, so use a strong bucket to generate unique numbers or to
        enforce a limit.

        In a strong bucket, you can limit the new value with ``minimum`` and ``maximum``, both
        inclusive. If the new value would lie outside them, the call adds nothing and raises
        `ConditionFailed`, whose ``found.one(0)`` is the current value. The bounds apply only to
        this call. Other buckets reject them with `InvalidRequest`.

        Each addition is counted once, even if the client has to retry it. If the call raises a
        `DynamoError` whose ``outcome`` is ``"unknown"``, the addition may or may not have been
        counted. Raises `WrongState` if the key holds another type.
        """
        change = addition(amount)
        return (await self._key.change(change, ttl, timeout, _bounds(minimum, maximum))).amount

    async def value(self, *, timeout: float = DEFAULT_S) -> int:
        """Return the current value, or 0 if the counter does not exist.

        Raises `WrongState` if the key holds another type.
        """
        return int(await self._key.value(0, timeout))


class SetOf:
    """A set that any number of clients can change concurrently. See `Bucket.set_of`.

    A member is a `str`, `bytes` or an `int`. If one client adds a member while another client
    removes it, the member stays in the set. All calls raise `WrongState` if the key holds another
    type.
    """

    def __init__(self, key: TypedKey) -> None:
        self._key = key

    def __repr__(self) -> str:
        return f"<SetOf {self._key}>"

    async def add(self, *members: Member, ttl: TtlLike = None, timeout: float = DEFAULT_S) -> None:
        """Add members to the set.

        With ``ttl``, the whole set expires that many seconds from now, or never with `NEVER`.
        """
        await self._key.change(Operation(added={"": _members(members)}), ttl, timeout)

    async def remove(
        self, *members: Member, ttl: TtlLike = None, timeout: float = DEFAULT_S
    ) -> None:
        """Remove members from the set, ignoring any that it does not contain.

        With ``ttl``, the whole set expires that many seconds from now, or never with `NEVER`.
        """
        await self._key.change(Operation(removed={"": _members(members)}), ttl, timeout)

    async def value(self, *, timeout: float = DEFAULT_S) -> frozenset[Member]:
        """Return the members, or an empty set if the key does not exist."""
        found: frozenset[Member] = await self._key.value(frozenset(), timeout)
        return found


class MapOf:
    """A map whose fields are counters, sets, registers, flags or nested maps. See `Bucket.map`.

    Any number of clients can change the map concurrently, and each field is merged separately. All
    calls raise `WrongState` if the key holds another type.
    """

    def __init__(self, key: TypedKey) -> None:
        self._key = key

    def __repr__(self) -> str:
        return f"<MapOf {self._key}>"

    def change(self, *, ttl: TtlLike = None, timeout: float = DEFAULT_S) -> MapChange:
        """Return a context manager that sends several changes to fields as one operation.

        Use it as ``async with bucket.map(key).change() as fields:``. The changes are sent at the
        end of the block, unless the block raises an exception. With ``ttl``, the whole map expires
        that many seconds later, or never with `NEVER`.
        """
        return MapChange(self._key, ttl, timeout)

    async def value(self, *, timeout: float = DEFAULT_S) -> dict[str, Any]:
        """Return the fields as a dict, which is empty if the key does not exist.

        A counter is returned as an `int`, a set as a `frozenset`, a flag as a `bool`, a nested map
        as a `dict`, and a register as the value that was assigned to it.
        """
        found: dict[str, Any] = await self._key.value({}, timeout)
        return found


class MapChange:
    """Collects the changes that you make to a map inside an ``async with`` block on
    `MapOf.change`."""

    def __init__(self, key: TypedKey, ttl: TtlLike, timeout_s: float) -> None:
        self._key = key
        self._ttl = ttl
        self._timeout_s = timeout_s
        self._changes = _Changes()
        self._fields = MapField(self._changes, "")

    def __repr__(self) -> str:
        return f"<MapChange {self._key}>"

    if not TYPE_CHECKING:
        __enter__ = __exit__ = needs_async("async with bucket.map(key).change() as fields:")

    async def __aenter__(self) -> MapChange:
        """Start collecting changes."""
        self._changes.is_open = True
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        """Send the changes and the ``ttl``, if there are any, unless the block has raised."""
        self._changes.is_open = False
        change = self._changes.to_operation()
        if kind is None and (change != Operation() or self._ttl is not None):
            # No shield is needed: a cancelled block has raised, and does not get here.
            await self._key.change(change, self._ttl, self._timeout_s)  # noqa: ASYNC102

    def counter(self, name: str) -> CounterField:
        """Return the counter field ``name``. The field is created if it does not exist."""
        return self._fields.counter(name)

    def set_of(self, name: str) -> SetField:
        """Return the set field ``name``. The field is created if it does not exist."""
        return self._fields.set_of(name)

    def register(self, name: str) -> Register:
        """Return the register field ``name``. A register holds the last value assigned to it."""
        return self._fields.register(name)

    def flag(self, name: str) -> Flag:
        """Return the boolean field ``name``. If concurrent assignments conflict, True wins."""
        return self._fields.flag(name)

    def map(self, name: str) -> MapField:
        """Return the nested map ``name``. A nested map exists as long as it has a field."""
        return self._fields.map(name)

    def remove(self, name: str) -> None:
        """Remove the field ``name``, whatever its type."""
        self._fields.remove(name)


class _Changes:
    """The changes that a `MapChange` has collected so far, by field path."""

    def __init__(self) -> None:
        self.dropped: set[str] = set()
        self.amounts: dict[str, int] = {}
        self.members: dict[str, dict[bytes, bool]] = {}
        """By field and member: True if the member is added, False if it is removed."""
        self.values: dict[str, bytes] = {}
        self.flags: dict[str, bool] = {}
        self.is_open = False

    def drop(self, name: str) -> None:
        """Remove a field, and discard the changes collected for it and for its nested fields."""
        self.dropped.add(name)
        nested_prefix = name + PATH_SEPARATOR
        for fields in (self.amounts, self.members, self.values, self.flags):
            for path in list(fields):
                if path == name or path.startswith(nested_prefix):
                    del fields[path]

    def to_operation(self) -> Operation:
        """Return the collected changes as one operation to send."""

        def members(is_added: bool) -> dict[str, tuple[bytes, ...]]:
            chosen = {
                name: tuple(member for member, added in changes.items() if added is is_added)
                for name, changes in self.members.items()
            }
            return {name: found for name, found in chosen.items() if found}

        return Operation(
            frozenset(self.dropped),
            self.amounts,
            members(is_added=False),
            members(is_added=True),
            self.values,
            self.flags,
        )


class MapField:
    """A nested map inside a `MapChange`."""

    def __init__(self, changes: _Changes, prefix: str) -> None:
        """``prefix`` is the path of this map, which is prepended to the names of its fields."""
        self._changes = changes
        self._prefix = prefix

    def __repr__(self) -> str:
        return _field_repr(self, self._prefix.removesuffix(PATH_SEPARATOR))

    def counter(self, name: str) -> CounterField:
        """Return the counter field ``name``. The field is created if it does not exist."""
        return CounterField(self._changes.amounts, self._field(name))

    def set_of(self, name: str) -> SetField:
        """Return the set field ``name``. The field is created if it does not exist."""
        path = self._field(name)
        return SetField(self._changes.members.setdefault(path, {}), path)

    def register(self, name: str) -> Register:
        """Return the register field ``name``. A register holds the last value assigned to it."""
        return Register(self._changes.values, self._field(name))

    def flag(self, name: str) -> Flag:
        """Return the boolean field ``name``. If concurrent assignments conflict, True wins."""
        return Flag(self._changes.flags, self._field(name))

    def map(self, name: str) -> MapField:
        """Return the nested map ``name``. A nested map exists as long as it has a field."""
        return MapField(self._changes, self._field(name) + PATH_SEPARATOR)

    def remove(self, name: str) -> None:
        """Remove the field ``name``, whatever its type."""
        self._changes.drop(self._field(name))

    def _field(self, name: Any) -> str:
        """Validate a field's name, and return its full path. Fails outside the ``with`` block."""
        if not self._changes.is_open:
            raise WrongState(
                "this change would not be sent: make it inside of `with ...change() as fields:`, in"
                " asyncio and trio `async with`"
            )
        if not isinstance(name, str) or not name or PATH_SEPARATOR in name:
            raise InvalidRequest(
                f"a field's name is a text that is not empty and has no NUL, not {excerpt(name)}"
            )
        return self._prefix + name


class CounterField:
    """A counter field inside a `MapChange`."""

    def __init__(self, amounts: dict[str, int], name: str) -> None:
        self._amounts = amounts
        self._name = name

    def __repr__(self) -> str:
        return _field_repr(self, self._name)

    def add(self, amount: int = 1) -> None:
        """Add ``amount``, which may be negative."""
        self._amounts[self._name] = self._amounts.get(self._name, 0) + _amount(amount)


class SetField:
    """A set field inside a `MapChange`."""

    def __init__(self, members: dict[bytes, bool], name: str) -> None:
        self._members = members
        self._name = name

    def __repr__(self) -> str:
        return _field_repr(self, self._name)

    def add(self, *members: Member) -> None:
        """Add members to the set."""
        self._members |= dict.fromkeys(_members(members), True)

    def remove(self, *members: Member) -> None:
        """Remove members from the set, ignoring any that it does not contain."""
        self._members |= dict.fromkeys(_members(members), False)


class Register:
    """A field inside a `MapChange` that holds a single value. The last assignment wins."""

    def __init__(self, values: dict[str, bytes], name: str) -> None:
        self._values = values
        self._name = name

    def __repr__(self) -> str:
        return _field_repr(self, self._name)

    def assign(self, value: Any) -> None:
        """Set the register to ``value``, which may be bytes or anything that JSON can represent.

        Raises `InvalidRequest` for any other value.
        """
        try:
            # Without this check, a date would be stored as a string, and a set as a list.
            json.dumps(value, default=_check_bytes)
            self._values[self._name] = _encode(value)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            why = reason_and_advice(value, _is_encodable) or error
            raise InvalidRequest(f"a register cannot hold this value: {why}") from None


class Flag:
    """A boolean field inside a `MapChange`."""

    def __init__(self, flags: dict[str, bool], name: str) -> None:
        self._flags = flags
        self._name = name

    def __repr__(self) -> str:
        return _field_repr(self, self._name)

    def assign(self, is_set: bool) -> None:
        """Set the flag to True or False."""
        if not isinstance(is_set, bool):
            raise InvalidRequest(f"a flag is True or False, not {excerpt(is_set)}")
        self._flags[self._name] = is_set


def _field_repr(field: object, path: str) -> str:
    return f"<{type(field).__name__} {path.replace(PATH_SEPARATOR, '.')!r}>"


def _check_bytes(value: Any) -> None:
    if not isinstance(value, bytes | bytearray | memoryview):
        raise TypeError(f"JSON has no {type(value).__name__}")


def _is_encodable(value: Any) -> bool:
    try:
        json.dumps(value, default=_check_bytes)
    except TypeError, ValueError, RecursionError:
        return False
    return True


def _bounds(minimum: int | None, maximum: int | None) -> wire.CounterBounds | None:
    if minimum is None and maximum is None:
        return None
    low = None if minimum is None else _amount(minimum, "minimum")
    high = None if maximum is None else _amount(maximum, "maximum")
    return wire.CounterBounds(low, high)


def addition(amount: int) -> Operation:
    """Return the operation that adds ``amount`` to a counter, or raise `InvalidRequest`."""
    # The empty path names the key's own counter, rather than a field of a map.
    return Operation(amounts={"": _amount(amount)})


def _amount(amount: Any, name: str = "amount") -> int:
    # `Integral` also matches numpy's integers.
    is_number = not isinstance(amount, bool) and isinstance(amount, Integral)
    if not is_number or abs(int(amount)) > AMOUNT_MAX:
        raise InvalidRequest(f"{name}: a whole number up to {AMOUNT_MAX}, not {excerpt(amount)}")
    return int(amount)


def _members(members: Iterable[Any]) -> tuple[bytes, ...]:
    """Validate the members of a set, and return them in their encoded form."""
    encoded = []
    for member in members:
        if not isinstance(member, Member) or isinstance(member, bool):
            kind = type(member).__name__
            advice = (
                ": pass them one by one, as in add(*names)" if kind in _COLLECTION_TYPES else ""
            )
            raise InvalidRequest(f"a member is a str, bytes or an int, not a {kind}{advice}")
        if isinstance(member, int) and not -(2**63) <= member < 2**64:
            raise InvalidRequest(
                f"a member that is an int has at most 64 bits, not {excerpt(member)}"
            )
        encoded.append(_encode(member))
    return tuple(encoded)


_COLLECTION_TYPES = ("list", "tuple", "set", "frozenset", "generator")
