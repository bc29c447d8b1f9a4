"""The base of register workloads: gets, puts and deletes that are recorded in a `History`.

Each put has a unique id, and its value begins with that id, so a get shows which writes it finds. A
context is kept together with the writes that it was given for, since the checkers must know what
each write was entitled to supersede.

A call that is cancelled leaves a write with an unknown outcome in the history.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import TypeAlias

from dynamo_py.client.results import Context, Fetched
from dynamo_py.errors import ConditionFailed, DynamoError
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.history import History, Outcome, RecordedRead, RecordedWrite
from dynamo_py.testing.workloads.expected_values import ExpectedValues
from dynamo_py.testing.workloads.workload import Client, FinalReader, Workload, outcome_of

TTL_S = 1800.0
"""Some values have this long to live. No run lasts that long, so none of them may expire, also
while clocks are wrong by an hour or a day."""
TTL_SHARE = 0.2
PADDED_SHARE = 0.05
"""The share of values that are padded."""
PADDING_BYTES_MAX = 4096
END_OF_ID = b"\0"
FILLER = b"x"


OnAnswer: TypeAlias = Callable[[RecordedRead, Sequence[str]], None]
"""Called with a read that was answered, and the names of the nodes that answered it."""


@dataclass(frozen=True, slots=True)
class Seen:
    """A context that a client got with a reply."""

    context: Context
    writes: frozenset[str]
    """The writes that it was given for: those that a get found, or the client's own write."""
    siblings_count: int
    """The number of siblings. After a write it includes tombstones, after a get it does not."""

    @property
    def is_empty(self) -> bool:
        """Whether it comes from a get that found no value: the key is missing or deleted."""
        return not self.writes


class HistoryWorkload(Workload):
    """Recorded operations on registers. Subclasses add `step`."""

    codec: str | None = None
    """How the client reads and writes values, which are bytes here; None: as the bucket says."""

    def __init__(self, name: str, keys: tuple[str, ...]) -> None:
        """``name`` is also the name of the bucket."""
        super().__init__(name)
        self.keys = keys
        self.history = History()
        self.expected = ExpectedValues()
        self.on_get: Callable[[str], OnAnswer] = lambda key: _ignore
        """Called with the key when a get begins. What it returns is called with the answer."""
        self._numbers = count()

    # --- operations -----------------------------------------------------------------------------

    async def get(self, client: Client, key: str) -> Seen | None:
        """Gets a key. Returns None if there is no answer."""
        began_s = client.now()
        on_answer = self.on_get(key)
        try:
            found = await client.store.bucket(self.name, codec=self.codec).get(
                key, timeout=client.timeout_s
            )
        except DynamoError:
            self.statistics.count(Outcome.NOT_APPLIED)
            return None
        ended_s = client.now()
        writes = writes_shown(found)
        self.statistics.count(Outcome.ACKNOWLEDGED, degraded=found.degraded)
        read = RecordedRead(
            key=key,
            client=client.name,
            found=writes,
            began_s=began_s,
            ended_s=ended_s,
            degraded=found.degraded,
        )
        self.history.reads.append(read)
        on_answer(read, found.replied)
        return Seen(found.context, writes, len(found.siblings))

    async def put(self, client: Client, key: str, *, context: Seen | None) -> Seen | None:
        """Puts a new value. Returns None unless the put is acknowledged."""
        value = self._new_value(client)
        return await self._write(client, key, value, context)

    async def delete(self, client: Client, key: str, *, context: Seen) -> Seen | None:
        """Deletes what ``context`` covers. Returns None unless the delete is acknowledged."""
        return await self._write(client, key, None, context)

    async def _write(
        self,
        client: Client,
        key: str,
        value: bytes | None,
        context: Seen | None,
        *,
        is_forced: bool = False,
    ) -> Seen | None:
        """Puts ``value``, which names its write, or deletes the key if it is None.

        With ``is_forced`` it takes the place of whatever is there, without a context.
        """
        bucket = client.store.bucket(self.name, codec=self.codec)
        covered = None if context is None else context.context
        saw = frozenset() if context is None else context.writes
        write = self._new_id(client) if value is None else write_of(value)
        began_s = client.now()
        self.expected.write_begins(key, saw)
        outcome, degraded = Outcome.UNKNOWN, True  # Unless a reply or an error comes.
        found: frozenset[str] | None = None
        try:
            if value is None:
                stored = await bucket.delete(key, context=covered, timeout=client.timeout_s)
            else:
                ttl = TTL_S if client.random.random() < TTL_SHARE else None
                if is_forced:
                    stored = await bucket.overwrite(key, value, ttl=ttl, timeout=client.timeout_s)
                else:
                    stored = await bucket.put(
                        key, value, context=covered, ttl=ttl, timeout=client.timeout_s
                    )
            # A delete that no node acknowledged had nothing to delete.
            outcome = Outcome.ACKNOWLEDGED if stored.acked else Outcome.NOT_APPLIED
            degraded = stored.degraded
        except DynamoError as error:
            outcome, found = outcome_of(error), found_instead(error)
        finally:
            self.statistics.count(outcome, degraded=degraded)
            self.history.writes.append(
                RecordedWrite(
                    key=key,
                    write=write,
                    is_delete=value is None,
                    saw=saw,
                    client=client.name,
                    began_s=began_s,
                    ended_s=client.now(),
                    outcome=outcome,
                    degraded=degraded,
                    is_forced=is_forced,
                    found=found,
                )
            )
        if outcome is not Outcome.ACKNOWLEDGED:
            return None
        if value is not None:
            self.expected.put_acknowledged(key, write, degraded=degraded)
        return Seen(stored.context, frozenset([write]), stored.siblings_count)

    def _new_id(self, client: Client) -> str:
        return f"{client.name}-{next(self._numbers)}"

    def _new_value(self, client: Client) -> bytes:
        is_padded = client.random.random() < PADDED_SHARE
        padding_bytes = client.random.randint(1, PADDING_BYTES_MAX) if is_padded else 0
        return value_of(self._new_id(client), padding_bytes=padding_bytes)

    # --- the end --------------------------------------------------------------------------------

    async def read_final(self, read: FinalReader) -> None:
        """Reads the values of each key."""
        for key in self.keys:
            self.history.final[key] = writes_shown(await read(self.name, key))

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """What ``checkers`` find. ``is_lossless`` has no effect: the caller chooses them by it."""
        return sorted(f"{self.name}: {line}" for check in checkers for line in check(self.history))


def value_of(write: str, *, padding_bytes: int = 0) -> bytes:
    """The value of ``write``: its id, and padding with the number of its bytes before it."""
    if not padding_bytes:
        return write.encode()
    head = END_OF_ID + b"%d" % padding_bytes + END_OF_ID
    return write.encode() + head + FILLER * padding_bytes


def write_of(value: bytes) -> str:
    """The id of the write that put ``value``. A value that was changed gives no existing id."""
    if value.startswith(b"{"):  # With a field that is indexed.
        return str(json.loads(value)["write"])
    name, is_padded, padding = value.partition(END_OF_ID)
    write = name.decode(errors="replace")
    if is_padded:
        size, _, filler = padding.partition(END_OF_ID)
        if size != b"%d" % len(filler) or filler.strip(FILLER):
            return f"{write} (damaged)"
    return write


def found_instead(error: DynamoError) -> frozenset[str] | None:
    """What a strong key has, according to the error of a refused write; None if it says nothing."""
    found = error.found if isinstance(error, ConditionFailed) else None
    return None if found is None else writes_shown(found)


def _ignore(read: RecordedRead, replied: Sequence[str]) -> None:
    """The default for `HistoryWorkload.on_get`."""


def writes_shown(found: Fetched) -> frozenset[str]:
    """The writes whose values a get found."""
    return frozenset(write_of(value) for value in found.values)
