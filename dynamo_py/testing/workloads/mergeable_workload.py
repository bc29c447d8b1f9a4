"""The base class of workloads that update JSON values whose siblings a resolver can merge.

The final value itself shows which updates it contains, so these workloads need no history.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from dynamo_py.errors import DynamoError, SomeFailed
from dynamo_py.resolve import Resolver
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.workload import (
    TIMEOUT_S,
    Client,
    FinalReader,
    Workload,
    outcome_of,
)

UPDATE_OPERATIONS = 2
"""Number of operations that an update counts as: one get and one put. Retries after a conflict are
not counted."""


class MergeableWorkload(Workload):
    """A workload that updates mergeable JSON values.

    Subclasses implement `step` and `violations`.
    """

    def __init__(self, name: str, resolve: Resolver) -> None:
        """``name`` is also the name of the bucket. ``resolve`` merges a list of siblings, which is
        ordered oldest first."""
        super().__init__(name)
        self._resolve = resolve
        self._damaged: list[str] = []

    async def get(self, client: Client, key: str) -> None:
        """Read a value, as users do between updates. The value is not checked."""
        try:
            found = await client.store.bucket(self.name, codec="json").get(key, timeout=TIMEOUT_S)
        except DynamoError:
            self.statistics.count(Outcome.NOT_APPLIED)
        else:
            self.statistics.count(Outcome.ACKNOWLEDGED, degraded=found.degraded)

    async def update(
        self,
        client: Client,
        key: str,
        change: Callable[[Any], Any],
        *,
        on_outcome: Callable[[Outcome], None],
    ) -> None:
        """Replace the key's value with ``change(value)``, or ``change(None)`` if it has no value.

        Calls ``on_outcome`` with the outcome, even if the update is cancelled.
        """
        bucket = client.store.bucket(self.name, codec="json")
        update = bucket.update(key, change, self._resolve, timeout=TIMEOUT_S)
        await self.settle(update, on_outcome, operations=UPDATE_OPERATIONS)

    async def overwrite_many(self, client: Client, values: Mapping[str, Any]) -> set[str]:
        """Overwrite several keys in one call, and return the keys whose write was acknowledged."""
        bucket = client.store.bucket(self.name, codec="json")
        # If the call is cancelled, it is counted with an unknown outcome.
        outcome, failed = Outcome.UNKNOWN, set(values)
        try:
            await bucket.overwrite_many(values, timeout=TIMEOUT_S)
            outcome, failed = Outcome.ACKNOWLEDGED, set()
        except SomeFailed as error:
            outcome, failed = outcome_of(error), {str(key) for key in error.errors}
        finally:
            self.statistics.count(outcome)
        return set(values) - failed

    async def final_values(self, read: FinalReader, keys: Iterable[str]) -> dict[str, Any]:
        """Return the final, merged value of each key that has a value.

        A value that is not valid JSON is recorded as a violation.
        """
        final: dict[str, Any] = {}
        for key in keys:
            found = await read(self.name, key)
            try:
                values = [json.loads(value) for value in found.values]
            except ValueError:
                self._damaged.append(f"{key}: a value is no JSON: {found.values!r}")
                continue
            if values:
                final[key] = self._resolve(values)
        return final

    def with_name(self, lines: Iterable[str]) -> list[str]:
        """Return the violations in ``lines`` and those recorded by `final_values`, sorted and
        prefixed with the workload's name."""
        return sorted(f"{self.name}: {line}" for line in (*self._damaged, *lines))
