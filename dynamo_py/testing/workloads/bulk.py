"""Workloads that send the requests of backups, restores and imports: writes of many keys in one
call, and paged reads of whole records."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

from dynamo_py.backup.sending import hybrid_time, restore_keys
from dynamo_py.client.results import Fetched, fetched
from dynamo_py.client.scans.whole_buckets import RecordPages, delete_keys
from dynamo_py.errors import DynamoError, SomeFailed
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.listed import Listed
from dynamo_py.testing.workloads.workload import (
    TIMEOUT_S,
    Client,
    FinalReader,
    Workload,
    outcome_of,
)
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.backups import RESTORED, SAME, SavedKey, SavedValue
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import bucket_prefix, routing_key, split_routing_key

BACKUPS_SHARE = 0.4
KEYS_MAX = 6
"""Maximum number of keys that one step writes."""
SIBLINGS_MAX = 3
GROUPS = 4
"""Number of key groups that each client owns in the `ReplacedKeys` workload."""


class BackedUp(Listed):
    """A register workload that also reads whole partitions, as a backup does. These reads are
    checked like gets."""

    def __init__(self, name: str = "backed up", *, keys_count: int = 8) -> None:
        super().__init__(name, keys_count=keys_count)

    async def _read(self, client: Client, key: str) -> None:
        """Get ``key``, or sometimes read the bucket's keys in its partition as a backup does."""
        if client.random.random() > BACKUPS_SHARE:
            await super()._read(client, key)
            return
        requests = client.store.low_level.requests
        partitions = {k: requests.partition_of(routing_key(self.name, k)) for k in self.keys}
        pages = RecordPages(requests, wait_s=TIMEOUT_S)
        began_s = client.now()
        found: dict[str, Fetched] = {}
        start: bytes | None = b""
        try:
            while start is not None:
                page = await pages.read(partitions[key], bucket_prefix(self.name), start)
                for routing, record in zip(page.keys, page.records, strict=True):
                    name = split_routing_key(routing)[1].decode()
                    # Decode the record as if a get had returned it.
                    reply = wire.Fetched(
                        record, page.now_ms, replied=[], degraded=page.degraded, primaries=0
                    )
                    found[name] = fetched(name, reply, bytes)
                start = page.next_start
        except DynamoError:
            self.statistics.count(Outcome.NOT_APPLIED)
            return
        if self.is_strong and client.has_other_regions:
            # A backup reads its own region's copies, which may lag behind the home region. So it
            # may return a value from any earlier time.
            began_s = 0.0
        # The pages cover the whole partition, so its other keys were read as missing.
        absent = {k for k in self.keys if partitions[k] == partitions[key]} - found.keys()
        self._record_page(client, found, absent, began_s, degraded=pages.is_degraded)


@dataclass(slots=True)
class _NewKey:
    """The values written to a key, the outcome of that write, and the key's final values."""

    values: list[bytes]
    outcome: Outcome = Outcome.UNKNOWN
    final: list[bytes] = field(default_factory=list)


class NewKeys(Workload):
    """A workload that writes each key once, in batches, by a restore with siblings or a bulk
    overwrite.

    However often a request is retried, and on whichever nodes, a key must end up either with each
    of its values exactly once, or with no value.
    """

    def __init__(self, name: str = "new keys") -> None:
        super().__init__(name)
        self._keys: dict[str, _NewKey] = {}
        self._numbers = count()

    async def step(self, client: Client) -> None:
        """Write a batch of new keys."""
        is_restored = client.random.random() < 0.5
        # Only a restore can write siblings, and a strong key cannot have any.
        siblings_max = SIBLINGS_MAX if is_restored and not self.name.startswith(STRONG) else 1
        new: dict[str, _NewKey] = {}
        for _ in range(client.random.randint(1, KEYS_MAX)):
            key = f"{'restored' if is_restored else 'overwritten'}-{next(self._numbers)}"
            siblings = range(client.random.randint(1, siblings_max))
            new[key] = _NewKey([f"{key}/{number}".encode() for number in siblings])
        self._keys |= new
        with suppress(DynamoError):
            if is_restored:
                await self._restore(client, new)
            else:
                await self._overwrite(client, new)
        for each in new.values():
            self.statistics.count(each.outcome)

    async def _restore(self, client: Client, new: dict[str, _NewKey]) -> None:
        """Restore the ``new`` keys. A key that fails keeps its unknown outcome."""
        saved = [_saved(client, self.name, key, each.values) for key, each in new.items()]
        outcomes = await restore_keys(client.store.low_level.requests, saved, wait_s=TIMEOUT_S)
        for sent, each in zip(saved, new.values(), strict=True):
            if not isinstance(outcomes[sent.key], DynamoError):
                each.outcome = Outcome.ACKNOWLEDGED

    async def _overwrite(self, client: Client, new: dict[str, _NewKey]) -> None:
        """Write the ``new`` keys in one call, and record the outcome of each."""
        values = {key: each.values[0] for key, each in new.items()}
        errors = {}
        try:
            await client.store.bucket(self.name).overwrite_many(values, timeout=TIMEOUT_S)
        except SomeFailed as failure:
            errors = failure.errors
        for key, each in new.items():
            each.outcome = outcome_of(errors[key]) if key in errors else Outcome.ACKNOWLEDGED

    async def read_final(self, read: FinalReader) -> None:
        """Read the final values of each key."""
        for key, each in self._keys.items():
            each.final = await _final_values(read, self.name, key)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for values that were lost, duplicated, or stored although rejected."""
        found = []
        for key, each in self._keys.items():
            # A key with values must have exactly those that were sent. A key without values is
            # wrong only if its write was acknowledged, and the run may lose nothing.
            if each.final:
                is_right = each.outcome is not Outcome.NOT_APPLIED and each.final == each.values
            else:
                is_right = each.outcome is not Outcome.ACKNOWLEDGED or not is_lossless
            if not is_right:
                found.append(
                    f"{self.name}: {key} was given {each.values} ({each.outcome.value}), and has"
                    f" {each.final}"
                )
        return sorted(found)


@dataclass(slots=True)
class _Replaced:
    """The expected and final state of a key that a single client writes and drops sequentially."""

    wanted: list[bytes] = field(default_factory=list)
    """The values that the last call wrote, if it succeeded."""
    readable: set[bytes] = field(default_factory=set)
    """Values whose writes were not degraded, so that every later read must return either the value
    or its replacement."""
    dropped: set[bytes] = field(default_factory=set)
    final: list[bytes] = field(default_factory=list)


class ReplacedKeys(Workload):
    """A workload in which each client overwrites its own keys in bulk, deletes them, or replaces
    their values the way a restore from a backup does.

    Each key must end with the values that the last call stored, and none of them may appear as two
    siblings. Deleted values must not reappear.
    """

    def __init__(self, name: str = "replaced") -> None:
        super().__init__(name)
        self._keys: dict[str, _Replaced] = {}
        self._numbers = count()

    async def step(self, client: Client) -> None:
        """Overwrite, restore or drop one group of the client's keys."""
        prefix = f"{client.name}-{client.random.randrange(GROUPS)}/"
        names = [f"{prefix}{number}" for number in range(KEYS_MAX)]
        keys = {name: self._keys.setdefault(name, _Replaced()) for name in names}
        for each in keys.values():
            each.wanted = []  # If the call fails, no particular value can be expected.
        call = client.random.choice((self._overwrite, self._overwrite, self._restore, self._drop))
        await self.settle(call(client, prefix, keys), ignore)

    def _new_value(self) -> bytes:
        return b"%d" % next(self._numbers)

    async def _overwrite(self, client: Client, prefix: str, keys: dict[str, _Replaced]) -> None:
        values = {key: self._new_value() for key in keys}
        stored = await client.store.bucket(self.name).overwrite_many(values, timeout=TIMEOUT_S)
        for key, each in keys.items():
            each.wanted = [values[key]]
            if not stored[key].degraded:
                each.readable.add(values[key])

    async def _restore(self, client: Client, prefix: str, keys: dict[str, _Replaced]) -> None:
        """Replace the keys' values as a restore does, and expect the values that it has stored."""
        requests = client.store.low_level.requests
        # With ``since``, the restore replaces all values that were written before now.
        since = await hybrid_time(requests)
        # A strong key cannot have siblings.
        siblings = range(1 if self.name.startswith(STRONG) else SIBLINGS_MAX)
        values = {key: [self._new_value() for _ in siblings] for key in keys}
        saved = [_saved(client, self.name, key, each) for key, each in values.items()]
        outcomes = await restore_keys(requests, saved, since=since, wait_s=TIMEOUT_S)
        for sent, (key, each) in zip(saved, keys.items(), strict=True):
            # `SAME` means that the key already had these values.
            if outcomes[sent.key] in (RESTORED, SAME):
                each.wanted = values[key]

    async def _drop(self, client: Client, prefix: str, keys: dict[str, _Replaced]) -> None:
        """Delete all keys with ``prefix``. Values that every read must see may never return."""
        begin = bucket_prefix(self.name) + prefix.encode()
        await delete_keys(client.store.low_level.requests, begin, timeout_s=TIMEOUT_S)
        for each in keys.values():
            each.dropped |= each.readable

    async def read_final(self, read: FinalReader) -> None:
        """Read the final values of each key."""
        for key, each in self._keys.items():
            each.final = await _final_values(read, self.name, key)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for values that were lost, duplicated, or reappeared after a drop."""
        found = []
        for key, each in self._keys.items():
            has = f"{self.name}: {key} has {each.final}"
            if len(set(each.final)) < len(each.final):
                found.append(f"{has}, a value twice")
            if is_lossless and not set(each.wanted) <= set(each.final):
                found.append(f"{has}, and was given {each.wanted}")
            if is_lossless and (back := each.dropped.intersection(each.final)):
                found.append(f"{has}, though {sorted(back)} was dropped")
        return sorted(found)


def _saved(client: Client, bucket: str, key: str, values: list[bytes]) -> SavedKey:
    """Return ``key`` as a backup would hold it, with ``values`` as siblings that never expire."""
    saved = [SavedValue(value, expires_ms=0, fields={}) for value in values]
    return SavedKey(
        routing_key(bucket, key),
        timestamp=0,
        write_id=client.store.low_level.requests.write_id(),
        values=saved,
    )


async def _final_values(read: FinalReader, bucket: str, key: str) -> list[bytes]:
    return sorted(sibling.value for sibling in (await read(bucket, key)).siblings)
