"""Counters, sets and maps: what several clients change at once merges by itself.

A change is sent as such, and a node makes it to what the replicas have. So nothing has to be read
first, and there are no siblings to resolve.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from numbers import Integral
from typing import TYPE_CHECKING, Any

import msgspec

from dynamo_py.causality.data_types import (
    AMOUNT_MAX,
    WITHIN,
    DataType,
    Operation,
    encode_change,
)
from dynamo_py.client.foreign_names import needs_async
from dynamo_py.client.properties import TtlLike, ttl_ms
from dynamo_py.client.results import Fetched
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests
from dynamo_py.client.values.refused_values import reason_and_advice
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.wire.client import values as wire

Member = str | bytes | int
"""What a set can hold."""

_encode = msgspec.msgpack.Encoder().encode


class TypedKey:
    """A key that holds a value of one data type."""

    def __init__(
        self, requests: Requests, key: bytes, data_type: DataType, get: Callable[..., Any]
    ) -> None:
        """``key`` is the routing key; ``get`` reads it."""
        self._requests = requests
        self._key = key
        self._data_type = data_type
        self._get = get

    async def change(self, change: Operation, ttl: TtlLike, timeout_s: float) -> wire.Stored:
        """Have a node make ``change``."""
        message = wire.Put(
            self._key,
            encode_change(change),
            b"",
            b"",
            0,
            wire.Quorum(),
            self._requests.ring_digest,
            ttl_ms=ttl_ms(ttl),
            data_type=self._data_type,
        )
        return await self._requests.writes.put(self._requests.ask, message, timeout_s)

    async def value(self, missing: Any, timeout_s: float) -> Any:
        """The value, or ``missing``. Raises `WrongState` if the key holds something else."""
        found: Fetched = await self._get(timeout=timeout_s)
        value = found.one(missing)
        for sibling in found.siblings:
            if sibling.type != self._data_type:
                what = f"a {sibling.type}" if sibling.type else "a plain value"
                raise WrongState(f"{found.key!r} holds {what}, not a {self._data_type}")
        return value


class Counter:
    """A number to which any number of clients may add at once."""

    def __init__(self, place: TypedKey) -> None:
        self._place = place

    async def add(self, amount: int = 1, *, ttl: TtlLike = None, timeout: float = TIMEOUT_S) -> int:
        """Add ``amount``, which may be negative, and return the new value.

        A counter that does not exist begins at 0. With ``ttl`` it begins again that many seconds
        after its first addition: it counts what comes within one span of time. An addition counts
        once however often it had to be sent; on a `DynamoError` whose ``outcome`` is ``"unknown"``
        it may count or not.
        """
        change = Operation(amounts={"": _amount(amount)})
        return (await self._place.change(change, ttl, timeout)).amount

    async def value(self, *, timeout: float = TIMEOUT_S) -> int:
        """The value; 0 if there is none."""
        return int(await self._place.value(0, timeout))


class SetOf:
    """A set whose members any number of clients may add and remove at once.

    What one client adds while another one removes it stays. Members are texts, bytes or whole
    numbers.
    """

    def __init__(self, place: TypedKey) -> None:
        self._place = place

    async def add(self, *members: Member, ttl: TtlLike = None, timeout: float = TIMEOUT_S) -> None:
        """Add members. With ``ttl`` the whole set expires so many seconds from now."""
        await self._place.change(Operation(added={"": _members(members)}), ttl, timeout)

    async def remove(
        self, *members: Member, ttl: TtlLike = None, timeout: float = TIMEOUT_S
    ) -> None:
        """Remove members; those that are not there make no difference."""
        await self._place.change(Operation(removed={"": _members(members)}), ttl, timeout)

    async def value(self, *, timeout: float = TIMEOUT_S) -> frozenset[Member]:
        """The members; none if there is no such set."""
        found: frozenset[Member] = await self._place.value(frozenset(), timeout)
        return found


class MapOf:
    """A map of counters, sets, registers, flags and further maps, which merge one by one."""

    def __init__(self, place: TypedKey) -> None:
        self._place = place

    def change(self, *, ttl: TtlLike = None, timeout: float = TIMEOUT_S) -> MapChange:
        """Changes of fields, sent as one at the end of the ``async with`` block.

        Nothing is sent if the body raises. With ``ttl`` the whole map expires so many seconds from
        then.
        """
        return MapChange(self._place, ttl, timeout)

    async def value(self, *, timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """The fields: ints, frozensets, bools, dicts, and what was assigned to registers."""
        found: dict[str, Any] = await self._place.value({}, timeout)
        return found


class MapChange:
    """What the body of ``async with`` changes in a map."""

    def __init__(self, place: TypedKey, ttl: TtlLike, timeout_s: float) -> None:
        self._place = place
        self._ttl = ttl
        self._timeout_s = timeout_s
        self._changes = _Changes()
        self._fields = MapField(self._changes, "")

    if not TYPE_CHECKING:
        __enter__ = __exit__ = needs_async("async with bucket.map(key).change() as fields:")

    async def __aenter__(self) -> MapChange:
        """Begin the change."""
        self._changes.is_open = True
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        """Send it, unless the body has raised or has changed nothing."""
        self._changes.is_open = False
        change = self._changes.made()
        if kind is None and change != Operation():
            # A block that is cancelled has raised.
            await self._place.change(change, self._ttl, self._timeout_s)  # noqa: ASYNC102

    def counter(self, name: str) -> CounterField:
        """The counter ``name``, made if it does not exist."""
        return self._fields.counter(name)

    def set_of(self, name: str) -> SetField:
        """The set ``name``, made if it does not exist."""
        return self._fields.set_of(name)

    def register(self, name: str) -> Register:
        """The register ``name``: one value, the one that was assigned last."""
        return self._fields.register(name)

    def flag(self, name: str) -> Flag:
        """The flag ``name``: True or False. True stays if clients do both at once."""
        return self._fields.flag(name)

    def map(self, name: str) -> MapField:
        """The map ``name``, which is there while it has a field."""
        return self._fields.map(name)

    def remove(self, name: str) -> None:
        """Remove a field of any type."""
        self._fields.remove(name)


class _Changes:
    """What a change has gathered, by the names of fields."""

    def __init__(self) -> None:
        self.dropped: set[str] = set()
        self.amounts: dict[str, int] = {}
        self.members: dict[str, dict[bytes, bool]] = {}
        """By field and member: whether it is added, else it is removed."""
        self.values: dict[str, bytes] = {}
        self.flags: dict[str, bool] = {}
        self.is_open = False

    def drop(self, name: str) -> None:
        """Drop a field, and what was changed in it before."""
        self.dropped.add(name)
        for fields in (self.amounts, self.members, self.values, self.flags):
            for each in [each for each in fields if f"{each}{WITHIN}".startswith(name + WITHIN)]:
                del fields[each]

    def made(self) -> Operation:
        """The change as it is sent."""

        def members(is_added: bool) -> dict[str, tuple[bytes, ...]]:
            chosen = {
                name: tuple(member for member, added in changes.items() if added is is_added)
                for name, changes in self.members.items()
            }
            return {name: found for name, found in chosen.items() if found}

        return Operation(
            frozenset(self.dropped),
            self.amounts,
            members(False),
            members(True),
            self.values,
            self.flags,
        )


class MapField:
    """A map in a map that is being changed."""

    def __init__(self, changes: _Changes, begin: str) -> None:
        """``begin`` is how the names of its fields begin."""
        self._changes = changes
        self._begin = begin

    def counter(self, name: str) -> CounterField:
        """The counter ``name``, made if it does not exist."""
        return CounterField(self._changes.amounts, self._field(name))

    def set_of(self, name: str) -> SetField:
        """The set ``name``, made if it does not exist."""
        return SetField(self._changes.members.setdefault(self._field(name), {}))

    def register(self, name: str) -> Register:
        """The register ``name``: one value, the one that was assigned last."""
        return Register(self._changes.values, self._field(name))

    def flag(self, name: str) -> Flag:
        """The flag ``name``: True or False. True stays if clients do both at once."""
        return Flag(self._changes.flags, self._field(name))

    def map(self, name: str) -> MapField:
        """The map ``name``, which is there while it has a field."""
        return MapField(self._changes, self._field(name) + WITHIN)

    def remove(self, name: str) -> None:
        """Remove a field of any type."""
        self._changes.drop(self._field(name))

    def _field(self, name: Any) -> str:
        if not self._changes.is_open:
            raise WrongState(
                "this change would not be sent: make it inside of `with ...change() as fields:`, in"
                " asyncio and trio `async with`"
            )
        if not isinstance(name, str) or not name or WITHIN in name:
            raise InvalidRequest(
                f"a field's name is a text that is not empty and has no NUL, not {name!r}"
            )
        return self._begin + name


class CounterField:
    """A counter in a map that is being changed."""

    def __init__(self, amounts: dict[str, int], name: str) -> None:
        self._amounts = amounts
        self._name = name

    def add(self, amount: int = 1) -> None:
        """Add ``amount``, which may be negative."""
        self._amounts[self._name] = self._amounts.get(self._name, 0) + _amount(amount)


class SetField:
    """A set in a map that is being changed."""

    def __init__(self, members: dict[bytes, bool]) -> None:
        self._members = members

    def add(self, *members: Member) -> None:
        """Add members."""
        self._members |= dict.fromkeys(_members(members), True)

    def remove(self, *members: Member) -> None:
        """Remove members; those that are not there make no difference."""
        self._members |= dict.fromkeys(_members(members), False)


class Register:
    """A register in a map that is being changed."""

    def __init__(self, values: dict[str, bytes], name: str) -> None:
        self._values = values
        self._name = name

    def assign(self, value: Any) -> None:
        """Assign a value: what JSON can hold, or bytes."""
        try:
            # Without this a date would be stored as a text, and a set as a list.
            json.dumps(value, default=_check_bytes)
            self._values[self._name] = _encode(value)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            why = reason_and_advice(value, _is_taken) or error
            raise InvalidRequest(f"a register cannot hold this value: {why}") from None


class Flag:
    """A flag in a map that is being changed."""

    def __init__(self, flags: dict[str, bool], name: str) -> None:
        self._flags = flags
        self._name = name

    def assign(self, is_set: bool) -> None:
        """Set the flag, or unset it."""
        if not isinstance(is_set, bool):
            raise InvalidRequest(f"a flag is True or False, not {is_set!r}")
        self._flags[self._name] = is_set


def _check_bytes(value: Any) -> None:
    if not isinstance(value, bytes | bytearray | memoryview):
        raise TypeError(f"JSON has no {type(value).__name__}")


def _is_taken(value: Any) -> bool:
    try:
        json.dumps(value, default=_check_bytes)
    except (TypeError, ValueError, RecursionError):
        return False
    return True


def _amount(amount: Any) -> int:
    # An `Integral` is also a number of numpy.
    is_number = not isinstance(amount, bool) and isinstance(amount, Integral)
    if not is_number or abs(int(amount)) > AMOUNT_MAX:
        raise InvalidRequest(f"amount: a whole number up to {AMOUNT_MAX}, not {amount!r}")
    return int(amount)


def _members(members: Iterable[Any]) -> tuple[bytes, ...]:
    encoded = []
    for member in members:
        if not isinstance(member, Member) or isinstance(member, bool):
            kind = type(member).__name__
            advice = ": pass them one by one, as in add(*names)" if kind in _SEVERAL else ""
            raise InvalidRequest(f"a member is a str, bytes or an int, not a {kind}{advice}")
        encoded.append(_encode(member))
    return tuple(encoded)


_SEVERAL = ("list", "tuple", "set", "frozenset", "generator")
