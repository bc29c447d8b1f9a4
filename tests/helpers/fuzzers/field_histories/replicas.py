"""A replica of one key that answers a client's requests directly, without a node or a network."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from random import Random
from typing import Any, cast

from dynamo_py.causality import (
    EMPTY,
    HybridClock,
    Minter,
    Record,
    encode_context,
    encode_record,
)
from dynamo_py.client.bucket import Bucket
from dynamo_py.client.routing.requests import Requests
from dynamo_py.client.routing.writes import Writes
from dynamo_py.client.timeouts import DefaultTimeout
from dynamo_py.client.values.codecs import Codec
from dynamo_py.errors import QuorumNotMet
from dynamo_py.resolve import fields
from dynamo_py.storage.replica.writes import RecordMaker, Write
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import NO_PROPERTIES, BucketProperties
from dynamo_py.wire.messages import Message


class OneKey:
    """Stores one record with the nodes' own code, and stands in for a client's `Requests`."""

    ring_digest = 0
    is_single_node = False

    def __init__(self, random: Random, wall_ms: Callable[[], int]) -> None:
        self.record: Record = EMPTY
        self.answers_gets = True
        self.default_timeout = DefaultTimeout()
        self.timestamps: list[int] = []
        """The timestamp of each write that this replica has coordinated."""
        self.writes = Writes(lambda: random.randbytes(16), self.monotonic)
        self._wall_ms, self._clock = wall_ms, HybridClock(wall_ms)
        self._maker = RecordMaker(
            Minter(random),
            self._clock,
            wall_ms=wall_ms,
            before_fields=lambda: None,
            may_hold_hints=lambda: False,
        )

    def bucket(self, codec: Codec) -> Bucket:
        """Return a real bucket that merges by field, and that reaches only this replica."""
        given, model = (codec, None) if codec.model is None else (None, codec)
        return Bucket(cast(Requests, self), "b", given, model=model, resolver=fields)

    def monotonic(self) -> float:
        """See `Requests`. No call takes any time."""
        return 0.0

    def properties_of(self, _bucket: str) -> BucketProperties:
        """See `Requests`."""
        return NO_PROPERTIES

    async def pause(self, _seconds_max: float) -> None:
        """See `Requests`."""

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Answer a get or a put."""
        stored = None if self.record is EMPTY else encode_record(self.record)
        if isinstance(message, wire.Get):
            if not self.answers_gets:
                raise QuorumNotMet(f"no replica has answered in {timeout_s} s", required=1)
            return wire.Fetched(stored, self._wall_ms(), [], False, 1)
        assert isinstance(message, wire.Put), "a history has only gets and puts"
        write = Write(
            message.context,
            message.value,
            message.write_id,
            retried=False,
            expires_ms=0,
            is_last_alone=message.replaces_all,
            fields=message.fields,
            if_unchanged=message.if_unchanged,
        )
        self._clock.follow_wall()
        done = self._maker.after(0, message.key, stored, write, None)
        self.record = done.record
        own = done.record.sibling_of(message.write_id)
        assert own is not None, "a new write is a sibling"
        self.timestamps.append(own.timestamp)
        return wire.Stored(encode_context(done.context), [], [], False, done.record.writes(), 1)


def result_of[T](call: Coroutine[Any, Any, T]) -> T:
    """Run a call of a bucket on a `OneKey`, which never has to wait."""
    try:
        call.send(None)
    except StopIteration as done:
        return cast(T, done.value)
    raise AssertionError("the call has waited")
