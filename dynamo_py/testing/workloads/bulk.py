"""What backups, restorations and imports do: many keys at once, and pages of whole records."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

from dynamo_py.backup.sending import restore_keys
from dynamo_py.client.results import Fetched, fetched
from dynamo_py.client.whole_buckets import RecordPages
from dynamo_py.errors import DynamoError, SomeFailed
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
from dynamo_py.wire.client.backups import SavedKey, SavedValue
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.keys import bucket_prefix, routing_key, split_routing_key

BACKUPS_SHARE = 0.4
KEYS_MAX = 6
"""Keys of one step."""
SIBLINGS_MAX = 3


class BackedUp(Listed):
    """Registers whose partitions are read as by a backup: that is a read like any other."""

    def __init__(self, name: str = "backed up", *, keys_count: int = 8) -> None:
        super().__init__(name, keys_count=keys_count)

    async def _look(self, client: Client, key: str) -> None:
        if client.random.random() > BACKUPS_SHARE:
            await super()._look(client, key)
            return
        requests = client.store._requests
        partitions = {k: requests.partition_of(routing_key(self.name, k)) for k in self.keys}
        pages, began_s = RecordPages(requests, wait_s=TIMEOUT_S), client.now()
        found: dict[str, Fetched] = {}
        start: bytes | None = b""
        try:
            while start is not None:
                page = await pages.read(partitions[key], bucket_prefix(self.name), start)
                for routing, record in zip(page.keys, page.records, strict=True):
                    name = split_routing_key(routing)[1].decode()
                    reply = wire.Fetched(record, page.now_ms, [], page.degraded, 0)
                    found[name] = fetched(name, reply, bytes)
                start = page.next_start
        except DynamoError:
            self.statistics.count(Outcome.NOT_APPLIED)
            return
        absent = {k for k in self.keys if partitions[k] == partitions[key]} - found.keys()
        self._note_page(client, found, absent, began_s, degraded=pages.is_degraded)


@dataclass(slots=True)
class _NewKey:
    """What was sent for a key, what became of that, and what the key has in the end."""

    values: list[bytes]
    outcome: Outcome = Outcome.UNKNOWN
    final: list[bytes] = field(default_factory=list)


class NewKeys(Workload):
    """Keys that are written once, many at a time: restored with siblings, or overwritten in bulk.

    However often that is sent, and to whichever nodes, a key has all its values once, or none.
    """

    def __init__(self, name: str = "new keys") -> None:
        super().__init__(name)
        self._keys: dict[str, _NewKey] = {}
        self._numbers = count()

    async def step(self, client: Client) -> None:
        """Writes some keys."""
        is_restored = client.random.random() < 0.5
        siblings_max = SIBLINGS_MAX if is_restored and not self.name.startswith(STRONG) else 1
        new: dict[str, _NewKey] = {}
        for _ in range(client.random.randint(1, KEYS_MAX)):
            key = f"{'restored' if is_restored else 'overwritten'}-{next(self._numbers)}"
            siblings = range(client.random.randint(1, siblings_max))
            new[key] = _NewKey([f"{key}/{number}".encode() for number in siblings])
        self._keys |= new
        with suppress(DynamoError):
            await (self._restore if is_restored else self._overwrite)(client, new)
        for each in new.values():
            self.statistics.count(each.outcome)

    async def _restore(self, client: Client, new: dict[str, _NewKey]) -> None:
        requests = client.store._requests
        saved = [
            SavedKey(
                routing_key(self.name, key),
                0,
                requests.write_id(),
                [SavedValue(value, 0, {}) for value in each.values],
            )
            for key, each in new.items()
        ]
        outcomes = await restore_keys(requests, saved, wait_s=TIMEOUT_S)
        for sent, each in zip(saved, new.values(), strict=True):
            if not isinstance(outcomes[sent.key], DynamoError):
                each.outcome = Outcome.ACKNOWLEDGED

    async def _overwrite(self, client: Client, new: dict[str, _NewKey]) -> None:
        values = {key: each.values[0] for key, each in new.items()}
        errors = {}
        try:
            await client.store.bucket(self.name).overwrite_many(values, timeout=TIMEOUT_S)
        except SomeFailed as failure:
            errors = failure.errors
        for key, each in new.items():
            each.outcome = outcome_of(errors[key]) if key in errors else Outcome.ACKNOWLEDGED

    async def read_final(self, read: FinalReader) -> None:
        """Reads the values of each key."""
        for key, each in self._keys.items():
            each.final = sorted(sibling.value for sibling in (await read(self.name, key)).siblings)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """The keys with values that are lost, doubled, or there although they were refused."""
        found = []
        for key, each in self._keys.items():
            may_be_there = each.outcome is not Outcome.NOT_APPLIED
            may_be_absent = each.outcome is not Outcome.ACKNOWLEDGED or not is_lossless
            if not (may_be_there and each.final == each.values if each.final else may_be_absent):
                found.append(
                    f"{self.name}: {key} was given {each.values} ({each.outcome.value}), and has"
                    f" {each.final}"
                )
        return sorted(found)
