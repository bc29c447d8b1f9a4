"""Each pair of copies is compared by one node: at intervals, and sooner after differences."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from dynamo_py.background.repair.anti_entropy.exchange import ExchangeOutcome
from dynamo_py.background.repair.anti_entropy.root_comparison import RootComparison
from dynamo_py.background.repair.anti_entropy.scheduler import (
    EXCHANGES_MAX,
    RETRY_BOOTSTRAPPING_S,
    RETRY_FIRST_S,
    SETTLE_S,
    ExchangeScheduler,
)
from dynamo_py.errors import NodeUnavailable
from dynamo_py.wire.client.cluster import PairSync, Sync

INTERVAL_S = 10.0


class ScriptedAntiEntropy:
    """All copies are equal, except those in ``differing``, by partition and node."""

    def __init__(self) -> None:
        self.differing: dict[tuple[int, bytes], list[ExchangeOutcome]] = {}
        self.bootstrapping: set[int] = set()
        self.is_lost = False
        self.compared: list[tuple[float, bytes, list[int]]] = []
        self.exchanged: list[tuple[float, int, bytes]] = []
        self.exchange_s = 0.0
        self.in_flight = 0
        self.in_flight_max = 0

    async def compare_roots(self, node, partitions):
        self.compared.append((trio.current_time(), node, list(partitions)))
        await trio.lowlevel.checkpoint()
        if self.is_lost:
            raise NodeUnavailable("gone")
        bootstrapping = [p for p in partitions if p in self.bootstrapping]
        differing = [
            p for p in partitions if (p, node) in self.differing and p not in bootstrapping
        ]
        equal = [p for p in partitions if p not in differing and p not in bootstrapping]
        return RootComparison(equal, differing, bootstrapping)

    async def wait_for_other_sources(self, node):
        pass

    async def exchange(self, partition, node):
        self.exchanged.append((trio.current_time(), partition, node))
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight, self.in_flight_max)
        await trio.sleep(self.exchange_s)
        self.in_flight -= 1
        found = self.differing[partition, node]
        outcome = found.pop(0)
        if not found:
            del self.differing[partition, node]
        return outcome

    def times(self, node) -> list[float]:
        return [at for at, whom, _ in self.compared if whom == node]


def differences(partition, node, count, *, is_overdue=True) -> ExchangeOutcome:
    return ExchangeOutcome(differences=count, is_overdue=is_overdue and count > 0)


@pytest.fixture
def start(make_home, nursery, autojump_clock):
    """Starts the loop on node 0, given who owns the four tokens."""

    def begin(owners, *, me=None, slowdown=1.0) -> Any:
        home = make_home(owners)
        if me is not None:
            home.view = replace(home.view, me=me)
        anti_entropy = ScriptedAntiEntropy()
        bootstrapping: set[int] = set()
        scheduler = ExchangeScheduler(
            cast(Any, anti_entropy),
            lambda: home.view,
            is_bootstrapping=bootstrapping.__contains__,
            interval_s=INTERVAL_S,
            slowdown=lambda: slowdown,
        )
        nursery.start_soon(scheduler.run)
        return SimpleNamespace(
            home=home,
            anti_entropy=anti_entropy,
            scheduler=scheduler,
            bootstrapping=bootstrapping,
        )

    return begin


def state_of(found, partition, node):
    return {(p, n): state for p, n, state in found.scheduler.pairs()}[partition, node]


async def test_a_node_compares_its_copies_with_nodes_of_higher_ids(start, node_id, autojump_clock):
    found = start([0, 1, 2, 3])  # Two replicas: partition 0 is on nodes 0 and 1, 3 on 3 and 0.
    await trio.sleep(1)
    assert sorted((node, ps) for _, node, ps in found.anti_entropy.compared) == [
        (node_id(1), [0]),
        (node_id(3), [3]),
    ]
    assert found.scheduler.metrics() == {"pairs_compared": 2, "pairs_in_sync": 2}
    found.scheduler._check()


async def test_a_pair_whose_other_node_is_down_is_not_in_sync(start, autojump_clock):
    found = start([0, 1, 2, 3])
    await trio.sleep(1)
    found.home.see(1)
    assert found.scheduler.metrics() == {"pairs_compared": 2, "pairs_in_sync": 1}


async def test_a_node_does_not_compare_its_copies_with_nodes_of_lower_ids(
    start, node_id, autojump_clock
):
    found = start([0, 1, 2, 3], me=node_id(1))  # It shares 0 with node 0, 1 with node 2.
    await trio.sleep(1)
    assert [(node, ps) for _, node, ps in found.anti_entropy.compared] == [(node_id(2), [1])]
    found.scheduler._check()


async def test_equal_copies_are_compared_again_after_the_interval(start, node_id, autojump_clock):
    found = start([0, 1, 0, 1])
    await trio.sleep(3.5 * INTERVAL_S)
    times = found.anti_entropy.times(node_id(1))
    assert times == pytest.approx([0, INTERVAL_S, 2 * INTERVAL_S, 3 * INTERVAL_S], abs=0.1)


async def test_a_shorter_interval_holds_for_copies_that_were_compared_before(
    start, node_id, autojump_clock
):
    found = start([0, 1, 0, 1])
    await trio.sleep(1)
    found.scheduler.set_interval(INTERVAL_S / 4)
    await trio.sleep(INTERVAL_S * 0.6)
    times = found.anti_entropy.times(node_id(1))
    assert times == pytest.approx([0, 1 + INTERVAL_S / 4, 1 + INTERVAL_S / 2], abs=0.1)


async def test_copies_that_differed_are_compared_again_soon_until_they_are_equal(
    start, node_id, autojump_clock
):
    found = start([0, 1, 0, 1])
    one = node_id(1)
    found.anti_entropy.differing[2, one] = [differences(2, one, 5), differences(2, one, 1)]
    await trio.sleep(0.1)
    assert state_of(found, 2, one).problem == "5 keys differed"
    assert state_of(found, 1, one).problem == ""
    await trio.sleep(INTERVAL_S / 2)
    first, second = RETRY_FIRST_S, 2 * RETRY_FIRST_S
    times = found.anti_entropy.times(one)
    assert times == pytest.approx([0, first, first + second], abs=0.1)
    assert state_of(found, 2, one).problem == ""


async def test_copies_that_differed_are_compared_soon_though_another_exchange_then_found_nothing(
    start, node_id, autojump_clock
):
    found = start([0, 1, 0, 1])
    one = node_id(1)
    found.anti_entropy.differing[1, one] = [differences(1, one, 5)]
    found.anti_entropy.differing[2, one] = [differences(2, one, 0)]
    await trio.sleep(INTERVAL_S / 2)
    assert found.anti_entropy.times(one) == pytest.approx([0, RETRY_FIRST_S], abs=0.1)


async def test_copies_that_always_differ_are_compared_less_and_less_often(
    start, node_id, autojump_clock
):
    found = start([0, 1, 0, 1])
    one = node_id(1)
    found.anti_entropy.differing[2, one] = [differences(2, one, 1)] * 100
    await trio.sleep(200)
    assert 20 < len(found.anti_entropy.exchanged) < 30


async def test_differences_by_writes_in_flight_count_as_in_sync(start, node_id, autojump_clock):
    found = start([0, 1, 0, 1])
    one = node_id(1)
    found.anti_entropy.differing[2, one] = [differences(2, one, 5, is_overdue=False)]
    await trio.sleep(0.1)
    assert state_of(found, 2, one).problem == ""
    assert state_of(found, 2, one).differences == 5


async def test_a_node_that_did_not_answer_is_asked_again_soon(start, node_id, autojump_clock):
    found = start([0, 1, 0, 1])
    found.anti_entropy.is_lost = True
    await trio.sleep(0.1)
    assert state_of(found, 2, node_id(1)).problem == "gone"
    found.anti_entropy.is_lost = False
    await trio.sleep(RETRY_FIRST_S)
    assert state_of(found, 2, node_id(1)).problem == ""


async def test_copies_are_compared_at_once_when_their_node_is_up_again(
    start, node_id, autojump_clock
):
    found = start([0, 1, 0, 1])
    await trio.sleep(1)
    found.home.see(1)
    found.scheduler.on_view(found.home.view)
    await trio.sleep(3 * INTERVAL_S)
    assert len(found.anti_entropy.compared) == 1
    found.home.see()
    found.scheduler.on_view(found.home.view)
    await trio.sleep(0.1)
    assert len(found.anti_entropy.compared) == 2


async def test_after_a_change_of_the_table_only_new_pairs_are_compared(
    start, node_id, autojump_clock
):
    found = start([0, 1, 2, 3])
    await trio.sleep(1)
    found.home.give([0, 2, 1, 3], version=2)
    found.scheduler.on_view(found.home.view)
    await trio.sleep(0.1)
    assert {(p, n) for p, n, _ in found.scheduler.pairs()} == {
        (0, node_id(2)),
        (3, node_id(3)),
    }
    assert found.anti_entropy.times(node_id(2)) == [1.0], "a new pair with a new node"
    assert len(found.anti_entropy.times(node_id(3))) == 1, "no new pair"


async def test_pairs_added_in_several_steps_are_compared_in_one_round(
    start, node_id, autojump_clock
):
    found = start([1, 0, 2, 2])  # Partition 0 is on nodes 1 and 0, and 3 is a little later.
    await trio.sleep(1)
    for version, owners in enumerate([[1, 0, 2, 1], [1, 0, 1, 1], [1, 0, 1, 0]], 2):
        found.home.give(owners, version=version)
        found.scheduler.on_view(found.home.view)
        await trio.sleep(SETTLE_S / 4)
    await trio.sleep(SETTLE_S)
    first, second = found.anti_entropy.times(node_id(1))
    assert (first, second) == (0.0, 1.0 + SETTLE_S), "`SETTLE_S` after the first new pair"


async def test_a_comparison_requested_during_a_round_follows_it(start, node_id, autojump_clock):
    found = start([0, 1, 0, 1])
    one = node_id(1)
    found.anti_entropy.exchange_s = 2.0
    found.anti_entropy.differing[0, one] = [differences(0, one, 0)]
    await trio.sleep(1)
    found.scheduler.report(compare=True)
    await trio.sleep(2)
    assert found.anti_entropy.times(one) == pytest.approx([0, 2], abs=0.1)


async def test_a_bootstrapping_copy_is_not_exchanged(start, node_id, autojump_clock):
    found = start([0, 1, 0, 1])
    one = node_id(1)
    found.anti_entropy.bootstrapping = {1}
    found.anti_entropy.differing = {(p, one): [differences(p, one, 1)] for p in (1, 2)}
    found.bootstrapping.add(2)
    await trio.sleep(0.1)
    assert found.anti_entropy.exchanged == []
    assert {state_of(found, p, one).problem for p in (1, 2)} == {"a copy is still bootstrapping"}
    found.anti_entropy.bootstrapping = set()
    found.bootstrapping.clear()
    await trio.sleep(RETRY_FIRST_S)
    assert sorted(p for _, p, _ in found.anti_entropy.exchanged) == [1, 2]


async def test_a_copy_is_compared_soon_after_a_long_bootstrap(start, node_id, autojump_clock):
    found = start([0, 1, 0, 1])
    found.anti_entropy.bootstrapping = {1}
    await trio.sleep(8 * INTERVAL_S)
    found.anti_entropy.bootstrapping = set()
    await trio.sleep(RETRY_BOOTSTRAPPING_S)
    assert state_of(found, 1, node_id(1)).problem == ""


async def test_an_overload_makes_the_retries_rarer(start, node_id, autojump_clock):
    calm, overloaded = start([0, 1, 0, 1]), start([0, 1, 0, 1], slowdown=4.0)
    calm.anti_entropy.bootstrapping = overloaded.anti_entropy.bootstrapping = {1}
    await trio.sleep(5 * RETRY_FIRST_S)
    assert calm.anti_entropy.times(node_id(1))[1] == pytest.approx(RETRY_FIRST_S)
    assert overloaded.anti_entropy.times(node_id(1))[1] == pytest.approx(4 * RETRY_FIRST_S)


async def test_exchanges_in_flight_are_bounded(start, node_id, autojump_clock):
    found = start([0, 1, 0, 2])
    found.anti_entropy.exchange_s = 1.0
    found.anti_entropy.differing = {
        (p, node_id(k)): [differences(p, node_id(k), 0)] for p in range(4) for k in (1, 2)
    }
    await trio.sleep(20)
    assert len(found.anti_entropy.exchanged) == 4
    assert found.anti_entropy.in_flight_max == EXCHANGES_MAX


async def test_the_report_has_each_pairs_age_differences_and_problem(
    start, node_id, autojump_clock
):
    found = start([0, 1, 2, 3])
    three = node_id(3)
    found.anti_entropy.differing[3, three] = [differences(3, three, 5)]
    await trio.sleep(0.25)
    found.home.see(1)
    assert found.scheduler.report(compare=False) == Sync(
        [
            PairSync(0, "n0", "n1", 250, 0, "n1 is down", "other"),
            PairSync(3, "n0", "n3", -1, 5, "5 keys differed", "keys_differed"),
        ],
        [],
    )
