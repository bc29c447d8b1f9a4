"""Workloads for strong buckets: compare-and-set on a few keys, and counters that return unique
numbers.

The clients' history must be linearizable (`dynamo_py.testing.checkers.linearizability`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable

from dynamo_py.errors import DynamoError
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.counters import Counted, check_counters, check_numbers
from dynamo_py.testing.checkers.linearizability import check_linearizable
from dynamo_py.testing.history import Outcome, RecordedWrite
from dynamo_py.testing.workloads.history_workload import write_of
from dynamo_py.testing.workloads.keys import numbered
from dynamo_py.testing.workloads.registers import Registers
from dynamo_py.testing.workloads.workload import Client, FinalReader, Workload, outcome_of
from dynamo_py.wire.client.buckets import STRONG

READS_SHARE = 0.25
ACTIONS_MAX = 6
"""Maximum number of consecutive actions in one step. Longer steps make it likely that several
clients use the same key concurrently."""


class StrongRegisters(Registers):
    """A workload of gets, puts, deletes and updates in a strong bucket, with fresh, stale or no
    contexts."""

    def __init__(self, name: str = f"{STRONG}registers", *, keys_count: int = 3) -> None:
        super().__init__(name, keys_count=keys_count)
        self._actions |= {self.overwrite: 8, self._delete_any: 4, self._update: 20}

    async def step(self, client: Client) -> None:
        """Perform a few actions in sequence."""
        for _ in range(client.random.randint(1, ACTIONS_MAX)):
            await super().step(client)

    async def overwrite(self, client: Client, key: str) -> None:
        """Put a new value unconditionally."""
        value = self._new_value(client)
        self._remember(client, key, await self._write(client, key, value, None, is_forced=True))

    async def _delete_any(self, client: Client, key: str) -> None:
        self._remember(client, key, await self._write(client, key, None, None, is_forced=True))

    async def _update(self, client: Client, key: str) -> None:
        """Replace the key's value with a read-modify-write, and record each attempt as a write.

        Only the last attempt may take effect, so earlier attempts are recorded as not applied.
        """
        attempts: list[tuple[str, frozenset[str]]] = []

        def change(value: bytes | None) -> bytes:
            # The write whose value this attempt has read, and therefore expects to replace.
            made_from = frozenset() if value is None else frozenset({write_of(value)})
            name = self._new_id(client)
            attempts.append((name, made_from))
            return name.encode()

        began_s, outcome = client.now(), Outcome.UNKNOWN
        try:
            await client.store.bucket(self.name).update(key, change, timeout=client.timeout_s)
            outcome = Outcome.ACKNOWLEDGED
        except DynamoError as error:
            outcome = outcome_of(error)
        finally:
            self.statistics.count(outcome)
            for number, (name, saw) in enumerate(attempts, 1):
                is_last = number == len(attempts)
                write = RecordedWrite(
                    key=key,
                    write=name,
                    is_delete=False,
                    saw=saw,
                    client=client.name,
                    began_s=began_s,
                    ended_s=client.now(),
                    outcome=outcome if is_last else Outcome.NOT_APPLIED,
                    degraded=False,
                )
                self.history.writes.append(write)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return the linearizability violations.

        If the run may lose any number of disks (``is_lossless`` is false), use ``checkers``
        instead.
        """
        return super().violations(
            [check_linearizable] if is_lossless else checkers, is_lossless=is_lossless
        )


class StrongCounters(Workload):
    """A workload that increments and reads strong counters.

    Each increment must return a unique number.
    """

    def __init__(self, name: str = f"{STRONG}counters", *, keys_count: int = 2) -> None:
        super().__init__(name)
        self.keys = numbered("counter", keys_count)
        self._history: defaultdict[str, list[Counted]] = defaultdict(list)
        self._final: dict[str, int] = {}

    async def step(self, client: Client) -> None:
        """Add 1 to a random counter, or read it."""
        key = client.random.choice(self.keys)
        await self._call(client, key, is_read=client.random.random() < READS_SHARE)

    async def add(self, client: Client, key: str) -> None:
        """Add 1 to a counter."""
        await self._call(client, key, is_read=False)

    async def read(self, client: Client, key: str) -> None:
        """Read a counter."""
        await self._call(client, key, is_read=True)

    async def _call(self, client: Client, key: str, *, is_read: bool) -> None:
        """Read a counter or add 1 to it, and record the operation unless it was not applied."""
        counter = client.store.bucket(self.name).counter(key)
        began_s, outcome = client.now(), Outcome.UNKNOWN
        number: int | None = None
        try:
            call = counter.value if is_read else counter.add
            number = await call(timeout=client.timeout_s)
            outcome = Outcome.ACKNOWLEDGED
        except DynamoError as error:
            # A failed read has no effect and no result, so it is left out of the history.
            outcome = Outcome.NOT_APPLIED if is_read else outcome_of(error)
        finally:
            self.statistics.count(outcome)
            if outcome is not Outcome.NOT_APPLIED:
                operation = Counted(client.name, began_s, client.now(), number, is_read)
                self._history[key].append(operation)

    async def read_final(self, read: FinalReader) -> None:
        """Read the final value of each counter."""
        for key in self.keys:
            self._final[key] = (await read(self.name, key)).one(0)

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for counters that are not linearizable, and for lost additions."""
        if not is_lossless:
            return []
        acknowledged = {}
        attempted = {}
        for key, history in self._history.items():
            additions = [each for each in history if not each.is_read]
            acknowledged[key] = sum(each.number is not None for each in additions)
            attempted[key] = len(additions)
        wrong = check_counters(self._final, acknowledged=acknowledged, attempted=attempted)

        for key, history in sorted(self._history.items()):
            # The final value counts as a read that follows all operations.
            operations = list(history)
            if key in self._final:
                final = self._final[key]
                operations.append(
                    Counted("the final read", math.inf, math.inf, final, is_read=True)
                )
            wrong += check_numbers(key, operations)
        return [f"{self.name}: {line}" for line in wrong]
