"""`Store` and `Bucket`: what users call to get, put, delete, update and scan keys.

The same for a cluster and for a node in this process; `Requests` hides the difference.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from operator import itemgetter
from typing import Any, TypeVar, cast

import msgspec

from dynamo_py.causality.data_types import DataType
from dynamo_py.client import strong
from dynamo_py.client.admin import Admin
from dynamo_py.client.data_types import Counter, MapOf, SetOf, TypedKey
from dynamo_py.client.foreign_names import (
    OF_A_BUCKET,
    OF_A_STORE,
    SCANNING,
    WRITING,
    answers,
    answers_to,
)
from dynamo_py.client.locks import Lease, Sightings
from dynamo_py.client.low_level import LowLevelClient, too_large
from dynamo_py.client.properties import QuorumLike, TtlLike, read_quorum, ttl_ms, write_quorum
from dynamo_py.client.results import (
    ContextLike,
    Fetched,
    Stored,
    context_bytes,
    fetched,
    nothing_deleted,
    stored,
)
from dynamo_py.client.routing.bulk import VALUE_BYTES_MAX as BULK_VALUE_BYTES_MAX
from dynamo_py.client.routing.bulk import Attempted, NumberedValue, overwrite_in_bulk
from dynamo_py.client.routing.requests import TIMEOUT_S, Countdown, Requests, ask_for, expected
from dynamo_py.client.scans.finding import ANY, Finding, find_message
from dynamo_py.client.scans.scan_ranges import scan_range
from dynamo_py.client.scans.scanned import Found, Scanned, key_of, keys_left
from dynamo_py.client.scans.scanning import BucketScan
from dynamo_py.client.siblings import merged, resolver_from
from dynamo_py.client.updates.update import Target, Update, wait_for_abandoned
from dynamo_py.client.updates.update_queue import UpdateQueues
from dynamo_py.client.values.codecs import RAW, Codec, codec_named
from dynamo_py.config import LAST_WRITE_WINS, STRONG_VALUE_BYTES_MAX, VALUE_BYTES_MAX
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    InvalidRequest,
    SomeFailed,
    with_final_outcome,
)
from dynamo_py.observability.tracing import recorder
from dynamo_py.resolve import Resolver, last_write_wins
from dynamo_py.resolve import named as resolver_named
from dynamo_py.runtime.process_id import host_and_pid
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import BucketProperties, is_strong
from dynamo_py.wire.keys import bucket_prefix, prefixed_key
from dynamo_py.wire.locks import LOCKS

IN_FLIGHT_MAX = 64
"""Keys that calls for many keys ask for at a time."""

Key = str | bytes
"""A str stands for its UTF-8."""
Values = Mapping[str, Any] | Mapping[bytes, Any] | Mapping[Key, Any]
"""Values by key. Type checkers take no mapping of str for one of `Key`."""
R = TypeVar("R")


@answers(OF_A_STORE)
class Store:
    """A connection to a cluster, or an embedded node. `bucket` gives access to its keys."""

    admin: Admin
    """The cluster: its nodes and the properties of its buckets."""
    low_level: LowLevelClient
    """Records and wire messages, for the project's own tools. May change with any release."""

    def __init__(
        self,
        requests: Requests,
        *,
        codec: str | None = None,
        process_name: Callable[[], str] = host_and_pid,
    ) -> None:
        """``codec`` is for buckets that name none in `bucket` or in their properties.

        ``process_name`` returns the name under which this store holds locks.
        """
        self._process_name = process_name
        self._requests = requests = recorder().requests(requests)
        self._codec = RAW if codec is None else codec_named(codec)
        self._queues = UpdateQueues(requests.monotonic)
        self.admin = Admin(requests)
        self.low_level = LowLevelClient(requests)
        self._sightings = Sightings(requests.monotonic)

    def bucket(
        self, name: str, *, codec: str | None = None, resolver: str | Resolver | None = None
    ) -> Bucket:
        """The bucket ``name``. Buckets need not be created.

        ``codec`` says what its values are: ``"raw"`` bytes, or what ``"json"`` or ``"cbor"`` can
        hold. Without it the codec of the bucket's properties holds, else the store's, else
        ``"raw"``. ``resolver`` merges the siblings that are read: a function as in
        `dynamo_py.resolve`, or the name of one. Raises `InvalidRequest` for an impossible name, an
        unknown codec or resolver.
        """
        strong.warn_of_wrong_order(name)
        given = None if codec is None else codec_named(codec)
        merge = resolver_from(resolver)
        return Bucket(
            self._requests,
            name,
            given,
            usual_codec=self._codec,
            resolver=merge,
            queues=self._queues,
        )

    def lock(
        self, name: str, *, ttl: TtlLike = 30, wait: float | timedelta = 10, renew: bool = False
    ) -> Lease:
        """A lock that is held while the body of ``async with`` runs.

        ``async with store.lock("nightly") as lease:`` raises `Locked` if the lock does not become
        free within ``wait`` seconds. Waiters get the lock in the order of their arrival.

        Others may take the lock over if it is not renewed for ``ttl`` seconds, at least 1. Call
        `Lease.renew` in time, or pass ``renew=True`` to renew it in the background.
        """
        locks = Bucket(self._requests, LOCKS, RAW)
        return Lease(
            self._requests,
            locks,
            self._sightings,
            name,
            holder=self._process_name(),
            ttl=ttl,
            wait=wait,
            renew=renew,
        )


@answers(OF_A_BUCKET)
class Bucket:
    """Keys and values under one name.

    Where the name begins with ``strong/`` a majority of a key's replicas decides each change, and a
    write raises `ConditionFailed` where other buckets keep a sibling.

    Every call takes a ``timeout`` in seconds for all of its requests and attempts together. Calls
    for many keys may take as long as they need without one: each key, or page of keys, has 5 s. On
    a `DynamoError` whose ``outcome`` is ``"unknown"`` a write may have happened, or may still.
    """

    name: str
    """The bucket's name."""

    def __init__(
        self,
        requests: Requests,
        name: str,
        codec: Codec | None,
        *,
        usual_codec: Codec = RAW,
        resolver: Resolver | None = None,
        queues: UpdateQueues | None = None,
    ) -> None:
        """``codec`` defaults to the codec in the bucket's properties, and then to the usual one.

        ``resolver`` defaults to the resolver in the properties, which only `update` uses. Buckets
        with the same ``queues`` order their updates together.
        """
        self._requests = requests
        self._queues = UpdateQueues(requests.monotonic) if queues is None else queues
        self._resolver = resolver
        self._prefix = bucket_prefix(name)
        self._is_strong = is_strong(self._prefix)
        self._read_quorum = strong.read_quorum if self._is_strong else read_quorum
        self._write_quorum = strong.write_quorum if self._is_strong else write_quorum
        self._value_bytes_max = STRONG_VALUE_BYTES_MAX if self._is_strong else VALUE_BYTES_MAX
        self._given_codec = codec
        self._usual_codec = usual_codec
        # Also for a name in bytes: the bucket's properties are found by its text.
        self.name = self._prefix[:-1].decode(errors="replace")
        if self._is_strong:
            strong.refuse_resolver(resolver)

    def _properties(self) -> BucketProperties:
        return self._requests.properties_of(self.name)

    def _codec(self, properties: BucketProperties) -> Codec:
        if self._given_codec is not None:
            return self._given_codec
        return codec_named(properties.codec) if properties.codec else self._usual_codec

    def _is_last_write_wins(self, properties: BucketProperties) -> bool:
        """Whether readers get the youngest write alone."""
        if self._resolver is not None:
            return self._resolver is last_write_wins
        return properties.resolver == LAST_WRITE_WINS

    async def get(
        self,
        key: Key,
        *,
        r: QuorumLike = None,
        pr: QuorumLike = None,
        node: str | None = None,
        timeout: float = TIMEOUT_S,
    ) -> Fetched:
        """Read ``key``. A missing key is no error: ``exists`` of the result is False then.

        ``r`` replicas must answer, ``pr`` of them primaries. ``node`` names one node whose own copy
        is read instead. Where the bucket's resolver is ``last_write_wins`` the result has the
        youngest value alone; a resolver given to `Store.bucket` merges the values.
        """
        quorum = self._read_quorum(r, pr)
        message = wire.Get(self._key(key), quorum, self._requests.ring_digest, node)
        if self._is_strong and message.is_decided:
            timeout = await wait_for_abandoned(self._requests, self._queues, message.key, timeout)
        reply = await self._requests.ask(message, timeout_s=timeout)
        return self._fetched(key, expected(wire.Fetched, reply, message))

    def _fetched(self, key: Key, reply: wire.Fetched) -> Fetched:
        """What a get returns: decoded, and merged if the bucket was given a resolver."""
        properties, resolver = self._properties(), self._resolver
        is_last_write_wins = self._is_last_write_wins(properties)
        decode = self._codec(properties).decode
        found = fetched(key, reply, decode, is_last_write_wins=is_last_write_wins)
        if resolver is None or is_last_write_wins or len(found.siblings) < 2:
            return found
        chosen = msgspec.structs.replace(found.siblings[-1], value=merged(found, resolver))
        return msgspec.structs.replace(found, chosen=(chosen,))

    async def _seen(self, key: Key, timeout_s: float) -> Fetched:
        """What there is to replace: values as they are stored, since none may be readable."""
        message = wire.Get(self._key(key), wire.Quorum(), self._requests.ring_digest, None)
        reply = await self._requests.ask(message, timeout_s=timeout_s)
        answer = expected(wire.Fetched, reply, message)
        is_last_write_wins = self._is_last_write_wins(self._properties())
        return fetched(key, answer, bytes, is_last_write_wins=is_last_write_wins)

    @answers_to(WRITING)
    async def put(
        self,
        key: Key,
        value: Any,
        *,
        context: ContextLike = None,
        if_absent: bool = False,
        ttl: TtlLike = None,
        w: QuorumLike = None,
        dw: QuorumLike = None,
        pw: QuorumLike = None,
        timeout: float = TIMEOUT_S,
    ) -> Stored:
        """Store ``value`` in place of the values that ``context`` covers.

        Values that it does not cover stay as siblings; without a context all of them do. With
        ``if_absent`` an existing value raises `WrongState`, as far as that is known: of two clients
        at once both may pass. The value expires after ``ttl`` seconds. ``w`` replicas must
        acknowledge, ``dw`` of them after an fsync, ``pw`` of them primaries.
        """
        seen = context_bytes(context)
        if self._is_strong and if_absent:  # Whoever has seen nothing replaces nothing.
            seen, if_absent = b"", False
        return await self._write(
            key,
            self._encoded(value),
            seen,
            self._write_quorum(w, dw, pw),
            timeout,
            if_absent=if_absent,
            ttl_ms=ttl_ms(ttl),
        )

    def _encoded(self, value: Any) -> bytes:
        data = self._codec(self._properties()).encode(value)
        if len(data) > self._value_bytes_max:
            if self._is_strong:
                raise strong.too_large(data)
            raise too_large(data)
        return data

    async def delete(
        self,
        key: Key,
        *,
        context: ContextLike = None,
        w: QuorumLike = None,
        dw: QuorumLike = None,
        pw: QuorumLike = None,
        timeout: float = TIMEOUT_S,
    ) -> Stored:
        """Delete the values that ``context`` covers; without one, those that a read finds first.

        A value that another client writes at the same time survives. Deleting a missing key writes
        nothing: ``acked`` of the result is empty then.
        """
        quorum, left = self._write_quorum(w, dw, pw), Countdown(self._requests, timeout)
        if context is None and self._is_strong:
            return await self._write(key, None, b"", quorum, left(), replaces_all=True)
        if context is None:
            found = await self._seen(key, left())
            if not found.exists:
                return nothing_deleted(found)
            context = found
        return await self._write(key, None, context_bytes(context), quorum, left())

    @answers_to(WRITING)
    async def overwrite(
        self, key: Key, value: Any, *, ttl: TtlLike = None, timeout: float = TIMEOUT_S
    ) -> Stored:
        """Store ``value`` in place of all values, as SET does in Redis: a get, then a put.

        Also replaces values that the codec cannot read. Of clients that overwrite a key at the same
        time the last one wins; on two sides of a network split both values stay, as siblings.
        """
        return await self._overwrite(key, value, ttl, timeout)

    async def _overwrite(
        self, key: Key, value: Any, ttl: TtlLike, timeout_s: float, earlier: Attempted | None = None
    ) -> Stored:
        left = Countdown(self._requests, timeout_s)
        data, lifetime_ms = self._encoded(value), ttl_ms(ttl)
        seen = b"" if self._is_strong else context_bytes(await self._seen(key, left()))
        return await self._write(
            key,
            data,
            seen,
            wire.Quorum(),
            left(),
            ttl_ms=lifetime_ms,
            replaces_all=True,
            earlier=earlier,
        )

    @answers_to(WRITING)
    async def update(
        self,
        key: Key,
        change: Callable[[Any], Any],
        resolve: str | Resolver | None = None,
        *,
        ttl: TtlLike = None,
        timeout: float = TIMEOUT_S,
    ) -> Stored:
        """Read the value, and put ``change(value)`` in its place.

        ``change`` is a plain function; it gets the value, or None, and returns the new one, or
        `DELETE`. It is called again where another client has written the key meanwhile, so that the
        changes of all clients count. The new value expires after ``ttl`` seconds; without it a
        value that expires keeps its expiry time, unless the bucket has a ttl.

        Concurrent updates of one key through the same `Store` take turns, and several of them share
        one read and one write. After a conflict with another client, the call backs off.

        Clients that do not reach the same nodes, as in a network split, still leave siblings.
        ``resolve`` merges them before the change: it gets a list of values, oldest first, and
        returns one; it may also be the name of a resolver of `dynamo_py.resolve`. Without it the
        bucket's resolver is used, and where there is none either, siblings raise `SiblingsFound`.

        Raises `DeadlineExceeded` where others have written the key each time until the time was up.
        """
        if not callable(change):
            raise InvalidRequest(
                f"change: a function that gets the value, not a {type(change).__name__}: to store a"
                " value as it is, use overwrite"
            )
        resolve = resolver_from(resolve)
        if self._is_strong:
            strong.refuse_resolver(resolve)
        properties = self._properties()
        # If the last write wins, readers pick one of the siblings, so there is nothing to merge.
        merges_siblings = resolve is not None or not self._is_last_write_wins(properties)
        if resolve is None and merges_siblings:
            resolve = self._resolver
            if resolve is None and properties.resolver:
                resolve = resolver_named(properties.resolver)
        target = Target(
            key,
            self._key(key),
            self._is_strong,
            bool(properties.ttl_ms),
            self._codec(properties),
            self._fetched,
            self._encoded,
            self._write,
        )
        update = Update(self._requests, self._queues, target, change, resolve, ttl, timeout)
        return await update.run(merges_siblings=merges_siblings)

    def counter(self, key: Key) -> Counter:
        """The counter at ``key``."""
        return Counter(self._place(key, "counter"))

    def set_of(self, key: Key) -> SetOf:
        """The set at ``key``."""
        return SetOf(self._place(key, "set"))

    def map(self, key: Key) -> MapOf:
        """The map at ``key``."""
        return MapOf(self._place(key, "map"))

    def _place(self, key: Key, data_type: DataType) -> TypedKey:
        return TypedKey(self._requests, self._key(key), data_type, partial(self.get, key))

    @answers_to(SCANNING)
    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        values: bool = False,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned:
        """The keys that begin with ``prefix``: ``async for key in bucket.scan("ann/"):``.

        From ``start`` on and before ``stop``, at most ``limit``. A key is a str if it is UTF-8,
        else bytes; with ``values`` each is a `Fetched`, as from `get`, with its ``key``.

        In a bucket ``sorted/…`` the keys with the same text before their first ``/`` are a group.
        Within one they come in the order of their bytes, or from the last to the first in
        ``reverse``. All others come without order.

        What was acknowledged before the call is found, and what changes meanwhile may be. Pass the
        result's ``cursor`` to a later scan to continue where this one stopped. ``timeout`` is for
        all that it waits for nodes, not for what you do with each key.
        """
        asked = scan_range(self._prefix, prefix, start, stop, reverse=reverse)
        show = self._scanned if values else None
        return BucketScan(
            self._requests, asked, show=show, limit=limit, cursor=cursor, timeout_s=timeout
        )

    @answers_to(SCANNING)
    def find(
        self,
        field: str,
        value: Any = ANY,
        to: Any = ANY,
        *,
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned:
        """The values whose ``field`` has ``value``: ``async for person in people.find(...):``.

        With ``to`` all from ``value`` to there, both included; without either all that have the
        field. They come in the order of the field's values, or in ``reverse``. Each is a `Fetched`,
        as from `get`, with its ``key``. Of a list each element counts.

        The bucket's properties name the fields: ``admin.set_bucket(..., index="city,age")``.
        ``limit``, ``cursor`` and ``timeout`` are as in `scan`.
        """
        asked = find_message(self._prefix, field, value, to, reverse=reverse)
        return Finding(
            self._requests,
            asked,
            show=self._scanned,
            limit=limit,
            cursor=cursor,
            timeout_s=timeout,
        )

    def _scanned(self, found: Found) -> Fetched:
        reply = wire.Fetched(found.record, found.now_ms, [], found.degraded, 0)
        return self._fetched(key_of(found), reply)

    async def get_many(
        self, keys: Iterable[Key] | Scanned, *, r: QuorumLike = None, timeout: float | None = None
    ) -> dict[Key, Fetched | DynamoError]:
        """Get many keys at once, also those of a scan; returns the result or the error of each."""
        left = Countdown(self._requests, timeout)

        async def get(key: Key) -> Fetched:
            return await self.get(key, r=r, timeout=left())

        return await self._for_each(keys, get, timeout)

    @answers_to(WRITING)
    async def overwrite_many(
        self, values: Values, *, ttl: TtlLike = None, timeout: float | None = None
    ) -> dict[Key, Stored]:
        """Overwrite many keys at once; returns the result of each.

        Many times as fast as `overwrite` for one key after the other. Raises `SomeFailed` with the
        errors if some were not written: the others were.
        """
        if not isinstance(values, Mapping):
            raise InvalidRequest(
                f"values: a dict of keys and their values, not a {type(values).__name__}"
            )

        by_key, left = cast(Mapping[Key, Any], values), Countdown(self._requests, timeout)

        in_bulk = await self._overwrite_in_bulk(by_key, ttl, left)
        found = {key: each for key, each in in_bulk.items() if not isinstance(each, Attempted)}

        async def overwrite(key: Key) -> Stored:
            earlier = cast(Attempted | None, in_bulk.get(key))
            try:
                return await self._overwrite(key, by_key[key], ttl, left(), earlier)
            except DynamoError as error:
                raise with_final_outcome(error, has_earlier_attempt=earlier is not None) from None

        found |= await self._for_each([key for key in by_key if key not in found], overwrite)
        return _all_stored({key: found[key] for key in by_key})

    async def _overwrite_in_bulk(
        self, values: Mapping[Key, Any], ttl: TtlLike, left: Countdown
    ) -> dict[Key, Stored | DynamoError | Attempted]:
        """Overwrite keys that can go together, in the order in which nodes store them.

        Returns their outcomes, as `overwrite_in_bulk` does.
        """
        if len(values) < 2 or self._is_strong:
            return {}
        requests, encode = self._requests, self._codec(self._properties()).encode
        placed = []
        for key in values:
            try:
                routing = self._key(key)
            except InvalidRequest:
                continue
            placed.append((requests.partition_of(routing), routing, key))
        placed.sort(key=itemgetter(0, 1))

        def writes() -> Iterator[NumberedValue]:
            for number, (partition, routing, key) in enumerate(placed):
                try:
                    data = encode(values[key])
                except InvalidRequest:
                    continue
                if len(data) <= BULK_VALUE_BYTES_MAX:
                    yield NumberedValue(number, partition, routing, data)

        outcomes = await overwrite_in_bulk(requests, writes(), ttl_ms=ttl_ms(ttl), left=left)
        return {
            placed[number][2]: stored(outcome) if isinstance(outcome, wire.Stored) else outcome
            for number, outcome in outcomes.items()
        }

    async def delete_many(
        self, keys: Iterable[Key] | Scanned, *, timeout: float | None = None
    ) -> dict[Key, Stored]:
        """Delete many keys at once, also those of a scan; returns the result of each.

        Raises `SomeFailed` with the errors if some were not deleted: the others were.
        """
        left = Countdown(self._requests, timeout)

        async def delete(key: Key) -> Stored:
            return await self.delete(key, timeout=left())

        return _all_stored(await self._for_each(keys, delete, timeout))

    async def _for_each(
        self,
        keys: Iterable[Key] | Scanned,
        call: Callable[[Key], Awaitable[R]],
        timeout_s: float | None = None,
    ) -> dict[Key, R | DynamoError]:
        """Call for each key, some at a time; returns the result, or the error, of each.

        ``timeout_s`` is for a scan that is still to be read.
        """
        wanted = await keys_left(keys, timeout_s) if isinstance(keys, Scanned) else _distinct(keys)
        found: dict[Key, R | DynamoError] = {}
        waiting = iter(wanted)

        async def call_in_turn() -> None:
            for key in waiting:
                try:
                    found[key] = await call(key)
                except DynamoError as error:
                    if self._requests.is_closed:
                        raise
                    found[key] = error

        await self._requests.in_parallel(call_in_turn, min(IN_FLIGHT_MAX, len(wanted)))
        return {key: found[key] for key in wanted}

    async def _write(
        self,
        key: Key,
        data: bytes | None,
        context: bytes,
        quorum: wire.Quorum,
        timeout: float,
        *,
        if_absent: bool = False,
        ttl_ms: int = 0,
        replaces_all: bool = False,
        is_change: bool = False,
        earlier: Attempted | None = None,
    ) -> Stored:
        requests = self._requests
        message = wire.Put(
            self._key(key),
            data,
            context,
            b"" if earlier is None else earlier.write_id,
            0,
            quorum,
            requests.ring_digest,
            if_absent,
            ttl_ms,
            if_unchanged=is_change or (self._is_strong and not replaces_all),
            replaces_all=replaces_all,
        )
        if earlier is not None:
            again = earlier.again(message, requests.monotonic())
            return stored(await ask_for(requests, again, timeout_s=timeout))
        try:
            reply = await requests.writes.put(requests.ask, message, timeout, is_change=is_change)
        except ConditionFailed as error:
            now = strong.found_by(error)
            if now is None:
                raise
            refused = strong.refusal(message, error, now)
            with suppress(InvalidRequest):  # The codec cannot read it, as a get will say.
                refused.found = self._fetched(key, now)
            raise refused from None
        return stored(reply)

    def _key(self, key: Key) -> bytes:
        return prefixed_key(self._prefix, key)


def _distinct(keys: Iterable[Key]) -> list[Key]:
    """Each key once; raises `InvalidRequest` for what is not several keys."""
    if isinstance(keys, str | bytes):
        raise InvalidRequest(f"keys: several keys, as in [{keys!r}], not one")
    if not isinstance(keys, Iterable):
        raise InvalidRequest(f"keys: a list of str or bytes, or a scan, not {keys!r}")
    distinct: dict[Key, None] = {}
    for each in keys:
        key = each.key if isinstance(each, Fetched) else each  # As in a page with values.
        if not isinstance(key, Hashable):
            raise InvalidRequest(f"keys: each is str or bytes, not {type(key).__name__}")
        distinct[key] = None
    return list(distinct)


def _all_stored(found: dict[Key, Stored | DynamoError]) -> dict[Key, Stored]:
    errors = {key: each for key, each in found.items() if isinstance(each, DynamoError)}
    if errors:
        raise SomeFailed(errors)
    return cast(dict[Key, Stored], found)
