"""A workload for the store's built-in CRDTs: `Bucket.counter`, `Bucket.set_of` and `Bucket.map`.

A counter's final value must include all acknowledged amounts, and may additionally include only
amounts with an unknown outcome. A set must contain each member that was added, unless a client
tried to remove it. The clients send only operations and never write back a value that they read, so
the final values show whether each operation was applied exactly once. Each map contains a counter
and a set, which are changed together.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from dynamo_py.client.bucket import Bucket
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.counters import check_counters
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.elements import Elements
from dynamo_py.testing.workloads.keys import numbered
from dynamo_py.testing.workloads.workload import TIMEOUT_S, Client, FinalReader, Workload

AMOUNT_MAX = 9
REMOVALS_SHARE = 0.3
COUNTERS = numbered("counter", 2)
SET, MAP = "set", "map"
AMOUNT, MEMBERS = "amount", "members"
"""The fields of a map."""


class DataTypes(Workload):
    """A workload that changes two counters, a set and a map."""

    def __init__(self, name: str = "data types") -> None:
        super().__init__(name)
        self._attempted: Counter[str] = Counter()
        """For each key, the sum of all amounts that may have been added."""
        self._acknowledged: Counter[str] = Counter()
        self._members = Elements((SET, MAP))
        self._added: defaultdict[str, list[str]] = defaultdict(list)
        """For each set's key, the members that clients have tried to add."""
        self._amounts: dict[str, int] = {}
        self._sets: dict[str, frozenset[str]] = {}

    async def step(self, client: Client) -> None:
        """Change a counter, the set or the map."""
        change = client.random.choice((self._change_counter, self._change_set, self._change_map))
        await change(client, client.store.bucket(self.name))

    async def _change_counter(self, client: Client, bucket: Bucket) -> None:
        key = client.random.choice(COUNTERS)
        amount = client.random.randint(1, AMOUNT_MAX)
        await self.settle(
            bucket.counter(key).add(amount, timeout=TIMEOUT_S),
            lambda outcome: self._record_amount(key, amount, outcome),
        )

    async def _change_set(self, client: Client, bucket: Bucket) -> None:
        """Add a new member to the set, or sometimes remove a member of an earlier addition."""
        key = self._members.key(SET)
        if self._added[key] and client.random.random() < REMOVALS_SHARE:
            removed = client.random.choice(self._added[key])
            await self.settle(
                bucket.set_of(key).remove(removed, timeout=TIMEOUT_S),
                lambda outcome: self._record_removed(key, removed, outcome),
            )
            return
        key, number = self._members.use(SET)
        member = f"{client.name}-{number}"
        self._added[key].append(member)
        await self.settle(
            bucket.set_of(key).add(member, timeout=TIMEOUT_S),
            lambda outcome: self._members.record_added(key, member, outcome),
        )

    async def _change_map(self, client: Client, bucket: Bucket) -> None:
        """Add to the map's counter and to its set in one operation."""
        key, number = self._members.use(MAP)
        member = f"{client.name}-{number}"
        amount = client.random.randint(1, AMOUNT_MAX)

        async def change() -> None:
            async with bucket.map(key).change(timeout=TIMEOUT_S) as fields:
                fields.counter(AMOUNT).add(amount)
                fields.set_of(MEMBERS).add(member)

        def on_outcome(outcome: Outcome) -> None:
            self._record_amount(key, amount, outcome)
            self._members.record_added(key, member, outcome)

        await self.settle(change(), on_outcome)

    def _record_amount(self, key: str, amount: int, outcome: Outcome) -> None:
        self._attempted[key] += 0 if outcome is Outcome.NOT_APPLIED else amount
        self._acknowledged[key] += amount if outcome is Outcome.ACKNOWLEDGED else 0

    def _record_removed(self, key: str, member: str, outcome: Outcome) -> None:
        """Record the removal of a set member, treating an acknowledged outcome as unknown.

        The removal has no effect if the node that executes it has not yet received the member.
        """
        if outcome is Outcome.ACKNOWLEDGED:
            outcome = Outcome.UNKNOWN
        self._members.record_removed(key, [member], outcome)

    async def read_final(self, read: FinalReader) -> None:
        """Read the final value of each counter, set and map."""
        for key in COUNTERS:
            self._amounts[key] = (await read(self.name, key)).one(0)
        for key in self._members.keys:
            value = (await read(self.name, key)).one(frozenset())
            # The key holds a map, which has both a counter and a set.
            if isinstance(value, dict):
                self._amounts[key] = value[AMOUNT]
                value = value[MEMBERS]
            self._sets[key] = value

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for counters that are below their acknowledged sum or above their
        attempted sum, and for sets with wrong members."""
        wrong = check_counters(
            self._amounts,
            acknowledged=self._acknowledged if is_lossless else {},
            attempted=self._attempted,
        )
        wrong_sets = self._members.violations(self._sets, is_lossless=is_lossless)
        return [f"{self.name}: {line}" for line in (*wrong, *wrong_sets)]
