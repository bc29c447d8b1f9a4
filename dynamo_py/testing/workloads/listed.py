"""Register workloads that also read their keys with ordered scans and secondary index queries.

A page of results is recorded as a read of each key that it covers, including the keys that are
absent from it. So pages must meet the same guarantees as gets: no acknowledged value is missing,
and no deleted value reappears. In a strong bucket, pages must be linearizable together with the
other operations.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime

from dynamo_py.client.results import Fetched
from dynamo_py.errors import DynamoError
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.linearizability import check_linearizable
from dynamo_py.testing.history import Outcome, RecordedRead
from dynamo_py.testing.workloads.history_workload import Seen, writes_shown
from dynamo_py.testing.workloads.registers import Registers
from dynamo_py.testing.workloads.workload import TIMEOUT_S, Client
from dynamo_py.wire.client.buckets import STRONG

PAGES_SHARE = 0.6
LIMIT_MAX = 5
KINDS = 3
COMPOUND = "kind+meta.at"
ADD_COMPOUND_SHARE = 0.05
"""Probability that a step adds the compound index. Adding it late makes queries race its build."""
TIMES = ("2027-01-05T13:00:00+02:00", "2027-01-05T12:00:00Z", "2027-01-05T12:00:00.5Z")
"""Times in chronological order, which is the reverse of their order as texts."""


class Listed(Registers):
    """The base class of register workloads that also record pages of results as reads."""

    def __init__(self, name: str, *, keys_count: int) -> None:
        super().__init__(name, keys_count=keys_count)
        self._wrong: list[str] = []

    def _record_page(
        self,
        client: Client,
        found: dict[str, Fetched],
        absent: Iterable[str],
        began_s: float,
        *,
        degraded: bool,
    ) -> None:
        """Record a page of results as one read of each key in ``found`` and ``absent``."""
        self.statistics.count(Outcome.ACKNOWLEDGED, degraded=degraded)
        if degraded and self.name.startswith(STRONG):
            return  # A degraded page of a strong bucket has no guarantees.
        writes = dict.fromkeys(absent, frozenset[str]())
        for key, each in found.items():
            writes[key] = writes_shown(each)
            self._remember(client, key, Seen(each.context, writes[key], len(each.siblings)))
        self.history.reads += [
            RecordedRead(
                key,
                client.name,
                shown,
                began_s,
                client.now(),
                degraded,
                is_listed=True,
                region=client.region,
            )
            for key, shown in writes.items()
        ]

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return the violations in the history, and pages that were too short, were out of order or
        contained a key twice."""
        wrong = [f"{self.name}: {line}" for line in self._wrong]
        # Strong keys must be linearizable, unless the run may have lost writes.
        if is_lossless and self.name.startswith(STRONG):
            checkers = [check_linearizable]
        return wrong + super().violations(checkers, is_lossless=is_lossless)


class SortedRegisters(Listed):
    """A register workload that scans one group of a sorted bucket, forwards and backwards."""

    def __init__(self, name: str = "sorted/registers", *, keys_count: int = 8) -> None:
        super().__init__(name, keys_count=keys_count)
        self.keys = tuple(f"group/{key}" for key in self.keys)
        self._choose = lambda random: random.choice(self.keys)

    async def _read(self, client: Client, key: str) -> None:
        """Get ``key``, or usually scan one page of the group and record it as reads."""
        if client.random.random() > PAGES_SHARE:
            await super()._read(client, key)
            return
        reverse = client.random.random() < 0.5
        limit = client.random.randint(1, LIMIT_MAX)
        page = client.store.bucket(self.name).scan(
            "group/", reverse=reverse, limit=limit, values=True, timeout=TIMEOUT_S
        )
        began_s = client.now()
        try:
            shown = [each async for each in page]
        except DynamoError:
            self.statistics.count(Outcome.NOT_APPLIED)
            return
        keys = [each.key for each in shown]
        # A page may have fewer keys than the limit only if it is the last, and so has no cursor.
        is_short = len(keys) < limit and page.cursor is not None
        if is_short or keys != sorted(set(keys), reverse=reverse):
            self._wrong.append(f"{client.name} got {keys} of {limit} at {client.now():.3f} s")
        covered = set(self.keys)
        if keys and page.cursor is not None:  # The page covers only the keys up to its last key.
            if reverse:
                covered = {each for each in covered if each >= keys[-1]}
            else:
                covered = {each for each in covered if each <= keys[-1]}
        found = dict(zip(keys, shown, strict=True))
        absent = covered - found.keys()
        self._record_page(client, found, absent, began_s, degraded=page.degraded)


class IndexedRegisters(Listed):
    """A register workload whose values have an indexed field, and are queried by that field."""

    codec = "raw"

    def __init__(self, name: str = "indexed", *, keys_count: int = 6) -> None:
        super().__init__(name, keys_count=keys_count)
        self._is_indexed = False
        self._has_compound = False
        self._putting: Counter[str] = Counter()
        """The number of puts in flight, by key."""
        self._put_until_s: dict[str, float] = {}
        """The time at which the latest put of each key ended."""

    async def put(self, client: Client, key: str, *, context: Seen | None) -> Seen | None:
        """Put a new value like `Registers.put`, and record when the put ended."""
        self._putting[key] += 1
        try:
            return await super().put(client, key, context=context)
        finally:
            self._putting[key] -= 1
            self._put_until_s[key] = client.now()

    async def step(self, client: Client) -> None:
        """Perform one action. The first step creates an index, and a later one a compound index."""
        if not self._is_indexed:
            try:
                await client.store.admin.set_bucket(
                    self.name, codec="json", index="kind", timeout=TIMEOUT_S
                )
            except DynamoError:
                return
            self._is_indexed = True
        elif not self._has_compound and client.random.random() < ADD_COMPOUND_SHARE:
            with suppress(DynamoError):  # A node may run an older release.
                index = f"kind,{COMPOUND}"
                await client.store.admin.set_bucket(self.name, index=index, timeout=TIMEOUT_S)
                self._has_compound = True
        await super().step(client)

    def _new_value(self, client: Client) -> bytes:
        value = {"write": self._new_id(client), "kind": client.random.randrange(KINDS)}
        return json.dumps(value | {"meta": {"at": client.random.choice(TIMES)}}).encode()

    async def _read(self, client: Client, key: str) -> None:
        """Get ``key``, or usually query an index, check the results and record them as reads."""
        if client.random.random() > PAGES_SHARE:
            await super()._read(client, key)
            return
        kind = client.random.choice([None, *range(KINDS)])
        terms = () if kind is None else (kind,)  # Without a term, the query lists the whole index.
        bucket = client.store.bucket(self.name, codec="raw")
        reverse = client.random.random() < 0.5
        began_s = client.now()
        is_compound = self._has_compound and client.random.random() < 0.5
        field = COMPOUND if is_compound else "kind"
        page = bucket.find(field, *terms, reverse=reverse, timeout=TIMEOUT_S)
        try:
            results = [each async for each in page]
        except DynamoError:
            self.statistics.count(Outcome.NOT_APPLIED)
            return
        found = {each.key: each for each in results}
        if is_compound:
            # A key with siblings may have several positions in the index, so its order is not
            # checked.
            ranks = [_rank(each.values[0]) for each in results if len(each.values) == 1]
            if ranks != sorted(ranks, reverse=reverse):
                self._wrong.append(f"{client.name} found {list(found)} in the wrong order")
        for name, each in found.items():
            if terms and kind not in [json.loads(value)["kind"] for value in each.values]:
                self._wrong.append(f"{client.name} found {name} by {kind}, which it does not have")
        # Only a query of the whole index shows that a key is absent. A put between two pages may
        # move its key past the cursor, so no put of the key may have overlapped with the query.
        absent = () if terms else self._keys_without_puts_since(began_s) - found.keys()
        self._record_page(client, found, absent, began_s, degraded=page.degraded)

    def _keys_without_puts_since(self, since_s: float) -> set[str]:
        return {
            key
            for key in self.keys
            if not self._putting[key] and self._put_until_s.get(key, since_s) <= since_s
        }


def _rank(value: bytes) -> tuple[int, datetime]:
    """Return the position of a value in the compound index."""
    fields = json.loads(value)
    return fields["kind"], datetime.fromisoformat(fields["meta"]["at"])
