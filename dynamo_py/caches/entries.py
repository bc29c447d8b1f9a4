"""The entries of a cache: what the caches of all frameworks do with a bucket.

Of several values that were written at once readers get the youngest. Whole numbers are counters of
the store (`dynamo_py.caches.numbers`), to which many clients may add at once. Those that
`CacheEntries.set_many` or an earlier release has stored as plain values become counters when
somebody adds to them.

A value is replaced by one write, so that no reader misses it in between. A node refuses to replace
a counter to which others have added since the call has read it: the call begins again then.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from itertools import islice
from types import MappingProxyType
from typing import Any, TypeVar

from dynamo_py.caches.numbers import COUNTER, HeldValue, is_number
from dynamo_py.causality import Sibling as RecordSibling
from dynamo_py.causality import decode_context
from dynamo_py.causality.data_types import END, TYPE_FIELD, TypeState, data_type_of, encode_state
from dynamo_py.client.properties import ttl_ms
from dynamo_py.client.results import Fetched, Sibling, Stored, stored
from dynamo_py.client.routing.requests import Countdown
from dynamo_py.client.updates.backoff import pause_s_max
from dynamo_py.client.values.codecs import RAW
from dynamo_py.errors import DynamoError, InvalidRequest, SomeFailed, WrongState
from dynamo_py.resolve import last_write_wins
from dynamo_py.sync import Bucket, Store, connect
from dynamo_py.sync.calls import LowLevelClient
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import routing_key

Nodes = str | Iterable[str] | Store
"""Where a cache is kept: addresses, as ``"host:port,host:port"`` or a list, or an open store."""

CLEARED_AT_ONCE = 1_000
"""Keys that `CacheEntries.clear` holds in memory."""
UNCHANGED_MAX = 3
"""How often a write may be refused although nobody has changed the key: a read may miss what only
the node that refuses it has. Then there is another reason."""
RETRYING_S_MAX = 60.0
"""Maximum time for which a write is retried while other clients keep changing its key."""

T = TypeVar("T")

ACCESS = ("tls", "credential")
"""The arguments of `connect` that say how to get in. Each cache takes them under these names."""
_stores: dict[tuple[Any, ...], Store] = {}


def missing_extra(extra: str, error: ModuleNotFoundError) -> ImportError:
    """The error of a cache whose package cannot be imported: what to install."""
    return ImportError(
        f'dynamo_py.caches.{extra} needs {error.name}: pip install "dynamo-py[{extra}]"',
        name=error.name,
    )


def check_options(given: Iterable[str], known: tuple[str, ...]) -> None:
    """Refuse options that would be ignored, such as those of another backend."""
    if unknown := [name for name in given if name not in known]:
        raise InvalidRequest(f"unknown option {unknown[0]!r}: there are {', '.join(known)}")


def store_at(nodes: Nodes, access: Mapping[str, Any] = MappingProxyType({})) -> Store:
    """The store at ``nodes``. All caches with the same ``access`` share one connection to it.

    Frameworks make a cache for each thread, and do not say when the last one is done.
    """
    access = {name: access[name] for name in ACCESS if access.get(name) is not None}
    if isinstance(nodes, Store):
        if access:
            raise InvalidRequest(
                f"{next(iter(access))} is for addresses: an open store has its own"
            )
        return nodes
    given = re.split("[;,]", nodes) if isinstance(nodes, str) else nodes or ()
    addresses = tuple(address for each in given if (address := str(each).strip()))
    if not addresses:
        raise InvalidRequest('a cache needs the address of a node, such as "127.0.0.1:7700"')
    key = (addresses, *access.items())
    if key not in _stores:
        # Without a lock, which a fork could leave taken. Two threads at once may both connect.
        store = connect(*addresses, **access)
        if _stores.setdefault(key, store) is not store:
            store.close()
    return _stores[key]


class CacheEntries:
    """The keys of a bucket. Connects when it is first used.

    ``dumps`` and ``loads`` turn values into bytes and back; ``access`` may have those of `ACCESS`.
    A ``ttl`` of None means for ever.
    """

    def __init__(
        self,
        nodes: Nodes,
        bucket: str,
        *,
        dumps: Callable[[Any], bytes],
        loads: Callable[[bytes], Any],
        access: Mapping[str, Any],
    ) -> None:
        self._nodes = nodes
        self._access = access
        self._name = bucket
        self._dumps = dumps
        self._loads = loads

    @cached_property
    def _bucket(self) -> Bucket:
        if str(self._name).startswith(STRONG):
            raise InvalidRequest(f"a cache needs an ordinary bucket, and {self._name!r} is strong")
        return self._store.bucket(self._name, codec="raw", resolver=last_write_wins)

    @cached_property
    def _store(self) -> Store:
        return store_at(self._nodes, self._access)

    @cached_property
    def _low_level(self) -> LowLevelClient:
        return self._store.low_level

    def get(self, key: str, default: Any = None) -> Any:
        """The value, or ``default``."""
        entry = _youngest(self._bucket.get(key))
        return default if entry is None else self._value(entry)

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values of those keys that have one."""
        values = {}
        for key, found in self._bucket.get_many(keys).items():
            if isinstance(found, DynamoError):
                raise found
            if (entry := _youngest(found)) is not None:
                values[str(key)] = self._value(entry)
        return values

    def has(self, key: str) -> bool:
        """Whether there is a value."""
        return _youngest(self._bucket.get(key)) is not None

    def set(self, key: str, value: Any, ttl: float | None) -> None:
        """Store ``value`` in place of what is there."""
        self._replace(key, lambda held: self._put(key, held, value, ttl))

    def set_many(self, values: Mapping[str, Any], ttl: float | None) -> None:
        """Store many at once. Raises `SomeFailed` if some were not written: the others were."""
        plain: dict[str | bytes, bytes] = {key: self._dumps(each) for key, each in values.items()}
        try:
            self._bucket.overwrite_many(plain, ttl=ttl)
        except SomeFailed as failed:
            if not all(isinstance(error, WrongState) for error in failed.errors.values()):
                raise
            for key in map(str, failed.errors):  # Others have added to these numbers meanwhile.
                self.set(key, values[key], ttl)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Store ``value`` if there is none, and return whether readers get it.

        If several clients do this at once, at least one gets True, and nearly always only one: a
        second one does if it writes through another node, which has not heard of the first.
        """

        def add(held: HeldValue) -> bool:
            if held.winner is not None:
                return False
            done = self._put(key, held, value, ttl, if_absent=True)
            found = self._held(key)
            winner = found.winner
            return len(found.record.siblings) < 2 or not winner or _covers(done, winner)

        return self._replace(key, add)

    def count(
        self, key: str, amount: int, *, must_exist: bool = False, ttl: float | None = None
    ) -> int:
        """Add ``amount`` to a number, and return the new one. Its end stays.

        A missing key begins at 0, and lives for ``ttl`` seconds; with ``must_exist`` it raises
        `KeyError`. Fractions, and whole numbers beyond `numbers.NUMBER_MAX`, are read and written,
        again if others were faster.
        """

        def add(held: HeldValue) -> int:
            winner, left = held.winner, ttl
            if winner is None and must_exist:
                raise KeyError(key)
            if winner is not None:
                # With its own end, in case it has come since: the next count then has one, too.
                left = held.ttl_of(winner)
                if not held.is_counter:
                    value = self._value_in(held, winner)
                    if not is_number(value):
                        total: int = value + amount
                        self._put(key, held, total, left, if_unchanged=True)
                        return total
                    self._write(key, held, held.as_counter(value), left)
            return self._bucket.counter(key).add(amount, ttl=left)

        return self._replace(key, add)

    def touch(self, key: str, ttl: float | None) -> bool:
        """Have a value expire ``ttl`` seconds from now. Returns whether there is one."""

        def copy(held: HeldValue) -> bool:
            if held.winner is None:
                return False
            if held.is_counter:
                self._write(key, held, held.counter, ttl)
            else:
                data = held.winner.value or b""
                self._send(key, data, ttl, held, if_unchanged=True)
            return True

        try:
            self._send(key, b"", ttl, None, data_type=END)
        except (WrongState, InvalidRequest):
            # There is nothing, or a node of an earlier release, which leaves that to its clients.
            return self._replace(key, copy)
        return True

    def delete(self, key: str) -> bool:
        """Delete a value. Returns whether there was one."""
        deleted = self._bucket.delete(key)
        if deleted.siblings_count > 1:
            self._delete_rest(key)
        return bool(deleted.acked)

    def delete_many(self, keys: Iterable[str]) -> None:
        """Delete many at once. Raises `SomeFailed` if some were not deleted: the others were."""
        for key, deleted in self._bucket.delete_many(keys).items():
            if deleted.siblings_count > 1:
                self._delete_rest(str(key))

    def _delete_rest(self, key: str) -> None:
        """Delete what a counter had before others added to it while it was deleted."""

        def reset(held: HeldValue) -> None:
            if held.is_counter:
                self._write(key, held, held.given(0), held.ttl_of(held.record.siblings[-1]))
                self._bucket.delete(key)

        self._replace(key, reset)

    def clear(self) -> None:
        """Delete all keys. What other clients put meanwhile may stay."""
        keys = self._bucket.scan()
        while batch := list(islice(keys, CLEARED_AT_ONCE)):
            self._bucket.delete_many(batch)

    def _value(self, entry: Sibling) -> Any:
        return entry.value if entry.type else self._loads(entry.value)

    # --- what is there, and what replaces it ------------------------------------------------------

    def _replace(self, key: str, write: Callable[[HeldValue], T]) -> T:
        """Call ``write`` with what ``key`` holds, again if others have changed that meanwhile."""
        requests = self._low_level.requests
        left, started_s = Countdown(requests, RETRYING_S_MAX), requests.monotonic()
        held, conflicts, unchanged = self._held(key), 0, 0
        while True:
            try:
                return write(held)
            except WrongState:
                conflicts += 1
                if not left():
                    raise
                if conflicts > 1:
                    pause_s = pause_s_max(conflicts, requests.monotonic() - started_s, left())
                    self._low_level.pause(pause_s)
                started_s = requests.monotonic()
                before, held = held, self._held(key)
                unchanged += held.record == before.record
                if unchanged > UNCHANGED_MAX:
                    raise

    def _held(self, key: str) -> HeldValue:
        return HeldValue.of(self._low_level.get(routing_key(self._bucket.name, key)))

    def _value_in(self, held: HeldValue, sibling: RecordSibling) -> Any:
        is_counter = data_type_of(sibling) == COUNTER
        return held.counter.amount() if is_counter else self._loads(sibling.value or b"")

    def _put(
        self, key: str, held: HeldValue, value: Any, ttl: float | None, **conditions: bool
    ) -> Stored:
        """Store ``value`` in place of what was ``held``; ``conditions`` are those of `wire.Put`."""
        if is_number(value):
            return self._write(key, held, held.given(value), ttl, **conditions)
        return self._send(key, self._dumps(value), ttl, held, **conditions)

    def _write(
        self, key: str, held: HeldValue, new: TypeState, ttl: float | None, **conditions: bool
    ) -> Stored:
        """Store a counter in place of what was ``held``."""
        fields = {TYPE_FIELD: COUNTER.encode()}
        return self._send(key, encode_state(new), ttl, held, fields=fields, **conditions)

    def _send(
        self, key: str, value: bytes, ttl: float | None, held: HeldValue | None, **options: Any
    ) -> Stored:
        """Put in place of what was ``held``. ``options`` are passed to `LowLevelClient.put`."""
        routing, context = routing_key(self._bucket.name, key), held.context if held else b""
        data = RAW.encode(value)
        return stored(self._low_level.put(routing, data, context, ttl_ms=ttl_ms(ttl), **options))


def _youngest(found: Fetched) -> Sibling | None:
    """The value that readers get; None if there is none."""
    shown = found.siblings if found.chosen is None else found.chosen
    return max(shown, key=lambda sibling: sibling.timestamp, default=None)


def _covers(done: Stored, sibling: RecordSibling) -> bool:
    """Whether a write is that of ``sibling``, or has replaced it."""
    return decode_context(done.context.data).vector.covers(sibling.dot)
