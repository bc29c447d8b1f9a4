"""Checked clients notice a store that loses an acknowledged write."""

from __future__ import annotations

import itertools

import pytest
import trio

from dynamo_py.client.results import Context, Fetched, Sibling, Stored
from dynamo_py.errors import NodeUnavailable
from studies.checked_load import CheckedLoad, Size

SIZE = Size(clients=4, own_keys=3, shared_keys=2, think_s=0.5)


class Store:
    """A store that keeps the last value of each key; one put may fail, or be lost."""

    def __init__(self, *, fails: int = -1, loses: int = -1) -> None:
        self.values: dict[str, bytes] = {}
        self.fails, self.loses = fails, loses
        self.puts = itertools.count()

    def bucket(self, name: str, *, codec: str | None = None) -> Store:
        return self

    async def get(self, key: str, **options: object) -> Fetched:
        await trio.sleep(0.001)
        value = self.values.get(key)
        siblings = () if value is None else (Sibling(value, 0.0, "dot"),)
        return Fetched(key, siblings, Context(), False, ("n1",), 1)

    async def put(self, key: str, value: bytes, **options: object) -> Stored:
        await trio.sleep(0.001)
        number = next(self.puts)
        if number == self.fails:
            raise NodeUnavailable("away")
        if number != self.loses:
            self.values[key] = value
        return Stored(Context(), ("n1",), (), False, 1, 1)


async def run(store: Store) -> tuple[CheckedLoad, list[str]]:
    load = CheckedLoad(SIZE)
    async with load.running(store):  # type: ignore[arg-type]
        await trio.sleep(20)
    return load, await load.find_violations(store)  # type: ignore[arg-type]


async def test_a_store_that_keeps_every_write_has_no_violation(autojump_clock):
    load, violations = await run(Store())
    assert (violations, load.failed) == ([], 0)
    clients: dict[str, set[str]] = {}
    for write in load.history.writes:
        clients.setdefault(write.key, set()).add(write.client)
    assert {len(names) for key, names in clients.items() if key.startswith("own")} == {1}
    assert max(map(len, clients.values())) > 1


async def test_a_failed_operation_is_counted_and_is_no_violation(autojump_clock):
    load, violations = await run(Store(fails=5))
    assert (violations, load.failed) == ([], 1)
    assert [failure.operation for failure in load.failures] == ["put"]


async def test_a_failure_is_reported_with_the_phase_in_which_it_began(autojump_clock):
    class SilentStore(Store):
        async def get(self, key: str, **options: object) -> Fetched:
            await trio.sleep(5)
            raise NodeUnavailable("away", outcome="not_applied")

    load = CheckedLoad(Size(clients=1, own_keys=1, shared_keys=1, think_s=0))
    async with load.running(SilentStore()):  # type: ignore[arg-type]
        await trio.sleep(2)
        load.begin_phase("restart")
        await trio.sleep(4)
    first, second = load.failures
    assert (first.phase, first.phase_s) == ("start of the load", 0)
    assert str(second).endswith(
        " UTC, 3.0 s into 'restart': get of own-0-0 failed after 5.00 s:"
        " NodeUnavailable (not_applied): away"
    )


@pytest.mark.parametrize("number", [0, 10])
async def test_an_acknowledged_put_that_is_lost_is_a_violation(autojump_clock, number):
    _, violations = await run(Store(loses=number))
    assert violations
