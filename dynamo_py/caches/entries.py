"""The cache operations that the cachelib, Django and dogpile.cache backends share.

If several values are written concurrently, readers get the newest. Integers are stored as CRDT
counters (see `dynamo_py.caches.numbers`), so that many clients can add to them concurrently. An
integer that `CacheEntries.set_many` or an earlier release stored as a plain value is converted to a
counter on the first addition.

A value is replaced with a single write, so readers never see the key as missing in between. Writes
go to the key's arbiter, which determines their order. It rejects a write that is derived from a
plain value if the key has changed since it was read. The call then reads the key again and retries.

A `HeldValue`, named ``held`` below, is the state of a key as it was read before a write. Its
``winner`` is the sibling that readers get, or None if the key has no value.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from decimal import Decimal
from functools import cached_property, partial, wraps
from itertools import filterfalse, islice
from typing import Any, Concatenate

from msgspec.structs import replace

from dynamo_py.caches.numbers import COUNTER, HeldValue, is_number
from dynamo_py.caches.outages import CircuitBreaker
from dynamo_py.caches.stores import Nodes, breaker_at
from dynamo_py.causality import Sibling as RecordSibling
from dynamo_py.causality import decode_context, timestamp_at
from dynamo_py.causality.data_types import (
    END,
    IF_ALIVE,
    TYPE_FIELD,
    Operation,
    TypeState,
    data_type_of,
    encode_change,
    encode_state,
)
from dynamo_py.causality.inherited_expiry import encoded_inheritance
from dynamo_py.client.data_types import addition
from dynamo_py.client.problems.degraded import log_degraded
from dynamo_py.client.problems.races import log_race
from dynamo_py.client.properties import TTL_S_MAX, TtlLike
from dynamo_py.client.results import Fetched, Sibling, Stored, stored
from dynamo_py.client.routing.requests import Countdown
from dynamo_py.client.updates.backoff import pause_s_max
from dynamo_py.client.updates.expiry import lifetime_of
from dynamo_py.client.values.codecs import RAW
from dynamo_py.client.values.markers import NEVER, Never
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    ProtocolError,
    QuorumNotMet,
    SomeFailed,
    WrongState,
)
from dynamo_py.resolve import last_write_wins
from dynamo_py.sync import Bucket, Store
from dynamo_py.sync.calls import LowLevelClient
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.client.values import EVERYWHERE
from dynamo_py.wire.keys import bucket_prefix, routing_key

CLEAR_BATCH_KEYS = 1_000
"""Maximum number of keys that `CacheEntries.clear` holds in memory."""
UNCHANGED_S_MAX = 2.0
"""Maximum time for which a rejected write is retried while reading the key again shows no change.
The read may miss a write that the rejecting node is still replicating. A rejection that lasts
longer must have another cause."""
RETRYING_S_MAX = 60.0
"""Maximum time for which a write is retried while other clients keep changing its key, unless
the store has its own timeout."""
UNORDERED = (
    "a cache call may not be atomic, because a node is unreachable or the cluster has several"
    " regions: if two clients must not get the same result, use a lock or a strong bucket"
)


def missing_package(backend: str, package: str, error: ModuleNotFoundError) -> ImportError:
    """Return the error that tells the user which package to install for a cache backend."""
    return ImportError(
        f"dynamo_py.caches.{backend} needs {error.name}: pip install {package}",
        name=error.name,
    )


def check_options(given: Iterable[str], known: tuple[str, ...]) -> None:
    """Raise `InvalidRequest` for an unknown option, which may be meant for another backend."""
    if unknown := [name for name in given if name not in known]:
        raise InvalidRequest(f"unknown option {unknown[0]!r}: there are {', '.join(known)}")


def warn_of_ignored(settings: Iterable[str], advice: str) -> None:
    """Warn that ``settings`` have no effect, if there are any."""
    if names := ", ".join(sorted(settings)):
        warnings.warn(f"dynamo_py ignores {names}: {advice}", stacklevel=3)


def as_bytes(serialized: Any) -> Any:
    """Encode a serializer's text or number, as a Redis client would."""
    return str(serialized).encode() if isinstance(serialized, str | int | float) else serialized


def as_ttl(timeout: float | Decimal | timedelta | Never | None) -> float | Never | None:
    """Convert a framework's timeout to seconds, or to `NEVER` if it exceeds the longest TTL."""
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if isinstance(seconds, int | float | Decimal):
        return NEVER if seconds > TTL_S_MAX else float(seconds)
    return seconds


def _guarded[**P, T](
    method: Callable[Concatenate[CacheEntries, P], T],
) -> Callable[Concatenate[CacheEntries, P], T]:
    """Make a method fail immediately during an outage."""

    @wraps(method)
    def call(entries: CacheEntries, /, *arguments: P.args, **options: P.kwargs) -> T:
        entries.breaker.admit()
        return entries.breaker.watch(partial(method, entries, *arguments, **options))

    return call


class CacheEntries:
    """Implements cache operations on one bucket. Connects on first use.

    ``dumps`` and ``loads`` convert values to bytes and back. ``access`` may contain the options
    in `stores.ACCESS`. Each ``ttl`` is in seconds. With None, the value gets the bucket's TTL if
    there is one. With `NEVER`, it never expires.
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
        self._opened: tuple[Store, Bucket, LowLevelClient] | None = None

    def repr_of(self, backend: object) -> str:
        """Return the repr of a ``backend``. It omits the location, which may contain a secret."""
        return f"<{type(backend).__name__} bucket={self._name!r}>"

    @cached_property
    def breaker(self) -> CircuitBreaker:
        """The circuit breaker that all caches of this store share."""
        if str(self._name).startswith(STRONG):
            raise InvalidRequest(f"a cache needs an ordinary bucket, and {self._name!r} is strong")
        return breaker_at(self._nodes, self._access)

    def _open(self) -> tuple[Store, Bucket, LowLevelClient]:
        store = self.breaker.source.get()  # An outage may have replaced it.
        if self._opened is None or self._opened[0] is not store:
            bucket = store.bucket(self._name, codec="raw", resolver=last_write_wins)
            self._opened = store, bucket, store.low_level
        return self._opened

    @property
    def _bucket(self) -> Bucket:
        return self._open()[1]

    @property
    def _low_level(self) -> LowLevelClient:
        return self._open()[2]

    @_guarded
    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of ``key``, or ``default`` if it has none."""
        entry = self._newest(self._bucket.get(key))
        return default if entry is None else self._value(entry)

    def get_many(self, keys: Collection[str]) -> dict[str, Any]:
        """Return a dict of the values, omitting keys that have none."""
        return self._get_many(keys) if keys else {}

    @_guarded
    def _get_many(self, keys: Collection[str]) -> dict[str, Any]:
        values: dict[Any, Any] = {}
        for key, found in self._bucket.get_many(keys).items():
            if isinstance(found, DynamoError):
                raise found
            if (entry := self._newest(found)) is not None:
                values[key] = self._value(entry)
        return values

    @_guarded
    def has(self, key: str) -> bool:
        """Return whether ``key`` has a value."""
        return self._newest(self._bucket.get(key)) is not None

    def _newest(self, found: Fetched) -> Sibling | None:
        """Return the newest sibling, which is the value that readers get, if there is one."""
        self._warn_if(found.degraded)
        shown = found.siblings if found.chosen is None else found.chosen
        return max(shown, key=lambda sibling: sibling.timestamp, default=None)

    @_guarded
    def set(self, key: str, value: Any, ttl: TtlLike) -> None:
        """Store ``value``, replacing any existing value."""
        if not is_number(value):  # A counter's new state depends on its old state.
            bucket, data = self._bucket.name, RAW.encode(self._dumps(value))
            lifetime = lifetime_of(ttl)._asdict()
            # A node before release 0.3 rejects this if a counter has changed concurrently.
            with suppress(WrongState):
                if self._low_level.set_cached(bucket, key, data, **lifetime) is not None:
                    return
        self._replace(key, lambda held: self._put(key, held, value, ttl, replaces_all=True))

    def set_many(self, values: Mapping[str, Any], ttl: TtlLike) -> None:
        """Store many values. If some fail, raise `SomeFailed` after writing the others."""
        self._write_many(values, partial(self._set_many, values, ttl))

    def _write_many(self, keys: Collection[str], write: Callable[[], None]) -> None:
        """Like `_guarded`, but report an outage as the failure of every key."""
        if not keys:
            return
        try:
            self.breaker.admit()
        except NodeUnavailable as error:
            raise SomeFailed(dict.fromkeys(keys, error)) from None
        self.breaker.watch(write)

    def _set_many(self, values: Mapping[str, Any], ttl: TtlLike) -> None:
        plain: dict[str | bytes, bytes] = {key: self._dumps(each) for key, each in values.items()}
        try:
            self._bucket.overwrite_many(plain, ttl=ttl)
        except SomeFailed as failed:
            if not all(isinstance(error, WrongState) for error in failed.errors.values()):
                raise
            # These keys are counters that other clients have just added to.
            for key in values.keys() & failed.errors:
                self.set(key, values[key], ttl)

    @_guarded
    def add(self, key: str, value: Any, ttl: TtlLike) -> bool:
        """Store ``value`` only if the key has none, and return whether readers now get this value.

        If several clients add the same key concurrently, at least one gets True, and nearly always
        exactly one. A second client can also get True if it writes through another node that has
        not yet received the first write. One of the two then logs a warning.
        """

        def add(held: HeldValue) -> bool:
            if held.winner is not None:
                return False
            put = partial(self._put, key, held, value, ttl, if_absent=True)
            done = self._at_arbiter("add", key, put)
            found = self._held(key)
            winner = found.winner
            # Without a second sibling, no concurrent write competes with this one.
            if len(found.record.siblings) < 2 or winner is None:
                return True
            if len(found.record.values(found.now_ms)) > 1:
                self._log_unordered("add")
            # Another client has written concurrently. This call has succeeded only if its own
            # value is the one that readers get.
            return _covers(done, winner)

        return self._replace(key, add)

    @_guarded
    def count(
        self, key: str, delta: int | str, *, must_exist: bool = False, ttl: TtlLike = None
    ) -> int:
        """Add ``delta`` to a number and return the new value. The key keeps its expiry time.

        A missing key starts at 0 and expires after ``ttl`` seconds. With ``must_exist``, a missing
        key raises `KeyError` instead. Non-integers, and integers beyond `numbers.NUMBER_MAX`,
        cannot be counters, so they are updated with a compare-and-set that is retried after a
        conflict.
        """
        amount = int(delta) if isinstance(delta, str) else delta  # Redis accepts digits too.

        def add(held: HeldValue) -> int:
            winner = held.winner
            if winner is None and must_exist:
                raise KeyError(key)
            left_s = ttl if winner is None else held.ttl_of(winner)
            # The node gets the time of the last expiry change that was read. If a `set` or `touch`
            # has changed the expiry since, the node keeps that instead of ``left_s``.
            seen = held.record.expiry_timestamp()
            if winner is not None and not held.is_counter:
                # A plain value has to be rewritten. Keep its exact expiry time, because a TTL would
                # delay it. The condition keeps the write from undoing a `set` or `delete`.
                expires_ms = winner.expires_ms
                kept = {"expires_ms": expires_ms, "expiry_seen": seen, "if_unchanged": True}
                value = self._value_in(held, winner)
                if not is_number(value):
                    total: int = value + amount
                    inherited = encoded_inheritance(held.record.values(held.now_ms), expires_ms)
                    options = {**kept, "inherited_expiry": inherited}
                    put = partial(self._put, key, held, total, left_s, **options)
                    with _not_repeated(key):
                        self._at_arbiter("increment", key, put)
                    return total
                # Convert the plain integer to a counter, and add to it below.
                self._write(key, held, held.as_counter(value), left_s, **kept)
            change = addition(amount)
            if winner is None:
                return self._add(key, change, ttl, seen)
            try:
                # If the counter is gone, a node before release 0.7 creates a new counter instead of
                # rejecting the addition. That counter needs the remaining TTL.
                return self._add(key, replace(change, seen=IF_ALIVE), left_s, seen)
            except ConditionFailed:
                if must_exist:
                    raise KeyError(key) from None
                return self._add(key, change, ttl, seen)

        return self._replace(key, add)

    def _add(self, key: str, change: Operation, ttl: TtlLike, expiry_seen: int) -> int:
        """Send the addition ``change``, and return the counter's new value."""
        with _not_repeated(key):
            done = self._low_level.put(
                routing_key(self._bucket.name, key),
                encode_change(change),
                b"",
                data_type=COUNTER,
                expiry_seen=expiry_seen if ttl else None,
                **lifetime_of(ttl)._asdict(),
            )
        self._warn_if(done.degraded)
        return done.amount

    @_guarded
    def touch(self, key: str, ttl: TtlLike) -> bool:
        """Make a value expire ``ttl`` seconds from now, and return whether the key has a value."""
        # As in `set`, the bucket's TTL applies to a value that has none.
        bucket_ttl_ms = self._low_level.requests.properties_of(self._bucket.name).ttl_ms
        bucket_ttl_s = bucket_ttl_ms / 1000 if bucket_ttl_ms else None
        try:
            return self._bucket.expire(key, bucket_ttl_s if ttl is None else ttl)
        except WrongState, ProtocolError:
            # The nodes are too old for `expire`.
            return self._rewrite(key, ttl)

    def _rewrite(self, key: str, ttl: TtlLike) -> bool:
        """Implement `touch` for nodes before release 0.4. This can undo a concurrent delete."""

        # The fallback: read the value, and write it again from this client.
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
            # `END` asks the node to write the current value again, with a new expiry time.
            self._send(key, b"", ttl, None, data_type=END)
        except WrongState, InvalidRequest:
            # The key is missing, or the node runs a release before 0.3, which cannot rewrite a
            # value by itself.
            return self._replace(key, copy)
        return True

    @_guarded
    def delete(self, key: str) -> bool:
        """Delete a key, and return whether it had a value."""
        return bool(self._at_arbiter("delete", key, partial(self._bucket.delete, key)).acked)

    def delete_many(self, keys: Collection[str]) -> None:
        """Delete many keys. If some fail, raise `SomeFailed` after deleting the others."""
        self._write_many(keys, partial(self._delete_many, keys))

    def _delete_many(self, keys: Collection[str]) -> None:
        self._warn_if(any(each.degraded for each in self._bucket.delete_many(keys).values()))

    @_guarded
    def clear(self, prefix: bytes = b"", keep: Callable[[str | bytes], bool] | None = None) -> None:
        """Delete all keys with ``prefix``, except those for which ``keep`` returns True.

        Values that are written concurrently may survive. With ``keep``, so may an expired value
        that `touch` revives.
        """
        # The second pass must not delete the values that are written after the first pass.
        # Any key tells the time, but the user may have rights only on the prefix.
        started_ms = 0 if keep else self._held(prefix + b"clear").now_ms
        # These deletes use the bucket's own quorums, which may be larger than a majority.
        scanned = self._bucket.scan(prefix)
        keys = filterfalse(keep, scanned) if keep else scanned
        while batch := list(islice(keys, CLEAR_BATCH_KEYS)):
            self._bucket.delete_many(batch)
        name, requests = self._bucket.name, self._low_level.requests
        if scanned.degraded:
            log_degraded("clear", bucket_prefix(name), requests.monotonic())
        if keep:
            return
        # A scan skips expired values, which a concurrent `touch` may revive, so delete them too.
        # That needs a majority of replicas, and nodes of release 0.2 or later. Without them the
        # call still succeeds, except that a bucket with ``w="everywhere"`` reports a missed quorum.
        try:
            with suppress(WrongState):
                until = timestamp_at(started_ms) - 1
                self._low_level.delete_keys(bucket_prefix(name) + prefix, until=until)
        except QuorumNotMet:
            if requests.properties_of(name).w == EVERYWHERE:
                raise
            log_degraded("clear", bucket_prefix(name), requests.monotonic())

    def _value(self, entry: Sibling) -> Any:
        return entry.value if entry.type else self._loads(entry.value)

    # --- replacing values -------------------------------------------------------------------------

    def _replace[T](self, key: str, write: Callable[[HeldValue], T]) -> T:
        """Read ``key`` and pass its state to ``write``. Retry if another client has changed it.

        ``write`` reports such a conflict by raising `WrongState`. The first retry is immediate, and
        later retries back off. `RETRYING_S_MAX` and `UNCHANGED_S_MAX` limit the total time.
        """
        requests = self._low_level.requests
        left = Countdown(requests, requests.default_timeout.instead_of(RETRYING_S_MAX))
        started_s = requests.monotonic()
        held = self._held(key)
        conflicts = 0
        unchanged_left: Countdown | None = None  # Runs while the reads show no change.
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
                # Give up if writes are rejected although the key does not change.
                if held.record != before.record:
                    unchanged_left = None
                elif unchanged_left is None:
                    unchanged_left = Countdown(requests, UNCHANGED_S_MAX)
                elif not unchanged_left():
                    raise

    def _at_arbiter(self, call: str, key: str, write: Callable[[], Stored]) -> Stored:
        """Run a conditional ``write``, and warn if another node may have accepted a competing one.

        Each region has its own arbiter. Within a region, one of two arbiters is not the key's first
        primary. A degraded write may be missed by the arbiter's successor.

        The reply says whether another node has taken the first primary's place. Nodes before
        release 0.7 do not report that, so the client also checks its own route.
        """
        requests, routing = self._low_level.requests, routing_key(self._bucket.name, key)
        # The first primary may return, or fail, during the write.
        was_skipped = requests.skips_first_primary(routing)
        failover_count = requests.writes.failover_count
        done = write()
        has_failed_over = requests.writes.failover_count != failover_count
        is_skipped = was_skipped or requests.skips_first_primary(routing)
        if done.acked and (is_skipped or has_failed_over or done.degraded):
            self._log_unordered(call)
        elif done.acked and requests.has_other_regions:  # This is permanent, so warn only once.
            log_race(UNORDERED, call, self._bucket.name, now_s=0)
        self._warn_if(done.degraded and not done.acked)  # A delete may have missed the value.
        return done

    def _warn_if(self, is_degraded: bool) -> None:
        if is_degraded:
            log_degraded("cache", self._bucket.name.encode(), self._low_level.requests.monotonic())

    def _log_unordered(self, call: str) -> None:
        log_race(UNORDERED, call, self._bucket.name, self._low_level.requests.monotonic())

    def _held(self, key: str | bytes) -> HeldValue:
        found = self._low_level.get(routing_key(self._bucket.name, key))
        self._warn_if(found.degraded)
        return HeldValue.of(found)

    def _value_in(self, held: HeldValue, sibling: RecordSibling) -> Any:
        is_counter = data_type_of(sibling) == COUNTER
        return held.counter.amount() if is_counter else self._loads(sibling.value or b"")

    def _put(self, key: str, held: HeldValue, value: Any, ttl: TtlLike, **options: Any) -> Stored:
        """Replace the values in ``held`` with ``value``. See `_send` for the ``options``."""
        if is_number(value):
            return self._write(key, held, held.assigned(value), ttl, **options)
        return self._send(key, self._dumps(value), ttl, held, **options)

    def _write(
        self, key: str, held: HeldValue, new: TypeState, ttl: TtlLike, **options: Any
    ) -> Stored:
        """Replace the values in ``held`` with the counter ``new``."""
        fields = {TYPE_FIELD: COUNTER.encode()}
        return self._send(key, encode_state(new), ttl, held, fields=fields, **options)

    def _send(
        self, key: str, value: bytes, ttl: TtlLike, held: HeldValue | None, **options: Any
    ) -> Stored:
        """Replace the values in ``held`` with raw bytes. ``options`` go to `LowLevelClient.put`."""
        routing = routing_key(self._bucket.name, key)
        context = held.context if held else b""
        data = RAW.encode(value)
        options = lifetime_of(ttl)._asdict() | options
        return stored(self._low_level.put(routing, data, context, **options))


@contextmanager
def _not_repeated(key: str) -> Iterator[None]:
    """Keep `CacheEntries._replace` from retrying an increment that may have been applied."""
    try:
        yield
    except WrongState as error:
        if error.outcome != "unknown":
            raise
        raise NodeUnavailable(
            f"the node that was to increment {key!r} has not answered, and the key has changed"
            " since: read it to see whether the increment was counted",
            outcome="unknown",
        ) from None


def _covers(done: Stored, sibling: RecordSibling) -> bool:
    """Return whether the write ``done`` either created ``sibling`` or replaced it."""
    return decode_context(done.context.data).vector.covers(sibling.dot)
