"""Fixed courses of events in strong buckets: each of them broke such a store, here or elsewhere.

`python -m dynamo_py.testing` looks for others, by chance.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import pytest
import trio

from dynamo_py.causality import decode_record
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.routing.attempts import as_attempt
from dynamo_py.config import STRONG_VALUE_BYTES_MAX
from dynamo_py.errors import ConditionFailed, DynamoError, Locked, QuorumNotMet, SiblingsFound
from dynamo_py.node.node import Node
from dynamo_py.requests.coordinator.consensus import StrongRequest
from dynamo_py.requests.coordinator.retries import BallotNeeded
from dynamo_py.requests.strong.coordinator import SETTLE_S
from dynamo_py.requests.strong.receipts import FEW_RECEIPTS
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.backups import RestoreMany, SavedKey, SavedValue
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import LEVEL_WITH_STRONG
from dynamo_py.wire.peer.replicas import ReplicaPut

SEATS = "strong/seats"
KEYS, PARTITIONS = 100, 4
LATE_S = 0.3
"""The timeout of a put that cannot succeed. Other nodes do not take over before."""


def keys_of(sim: Simulation, node: int, count: int = 1) -> Sequence[str]:
    """Keys that ``node`` coordinates."""
    view = sim.nodes[node].view
    keys = (f"seat {number}" for number in range(1000))
    routes = ((key, view.route(view.partition_of(routing_key(SEATS, key)))) for key in keys)
    return [key for key, route in routes if route.primaries[0] == view.me][:count]


async def leave_undecided(seats: Bucket, key: str, value: bytes) -> None:
    """Put a value while no majority answers."""
    with pytest.raises(DynamoError) as failed:
        await seats.overwrite(key, value, timeout=LATE_S)
    assert failed.value.outcome == "unknown"


async def take_ballot(sim: Simulation, node: int, partition: int, timeout_s: float) -> None:
    """Have a node coordinate a partition, whatever the other primaries do."""
    terms, others = sim.nodes[node].coordinators.strong.terms, sim.nodes[node].view.nodes
    await terms.hold(partition, deadline=sim.now + timeout_s, unable=others)


async def get_at(sim: Simulation, node: int, key: bytes) -> Fetched:
    """Have a node coordinate a get, whatever the other primaries do."""
    strong, view = sim.nodes[node].coordinators.strong, sim.nodes[node].view
    get = StrongRequest(view.partition_of(key), key, None, lambda answer: None)
    deadline = sim.now + 2.0
    while True:
        with suppress(BallotNeeded):  # The router would restart the get, but might forward it.
            return await strong.carry_out(get, deadline=deadline, unable=view.nodes)


def is_filled_from(node: Node, source: Node, partition: int) -> bool:
    copies = node.in_sync_replicas
    return copies.is_held(partition) and source.view.me not in copies.sources(partition)


async def shown_by_refusal(seats: Bucket, key: str) -> list[bytes]:
    """What a put is told that is refused because the key has a value; nothing without an answer."""
    try:
        await seats.put(key, b"eve", if_absent=True, timeout=LATE_S)
    except ConditionFailed as error:
        return list(error.found.values)
    except DynamoError:
        return []
    return []


def test_what_a_get_does_not_show_never_happens() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        await seats.put(key, b"ann")
        sim.split([1], [2, 3])
        await leave_undecided(seats, key, b"bob")
        sim.heal()
        seen = await seats.get(key)
        await seats.put(key, b"eve", context=seen)
        assert (await seats.get(key)).one() == b"eve"

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_put_is_not_proposed_once_its_time_is_up() -> None:
    """Its coordinator stood still after it had read the key."""

    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        strong, held_up = sim.nodes[1].coordinators.strong, []

        def advance_late(*arguments, is_compared):
            if is_compared:
                del strong._advance
                held_up.append(partial(strong._advance, *arguments, is_compared=True))
            else:
                type(strong)._advance(strong, *arguments, is_compared=False)

        strong._advance = advance_late
        put = Put(routing_key(SEATS, key), b"bob", b"", bytes(16), 0, Quorum(), 0)
        sim.nodes[1].requests.take_request(
            put, timeout_s=LATE_S, user=None, on_reply=lambda reply: None
        )
        await trio.sleep(LATE_S)
        assert not await seats.get(key)
        held_up.pop()()
        await trio.sleep(3 * SETTLE_S)
        assert not await seats.get(key)

    Simulation(nodes=3).run(main)


def lose_first_answer(store: Store, meanwhile: Callable[[], Awaitable[object]]) -> None:
    """The next request of ``store`` is carried out, and repeated after ``meanwhile``."""
    requests = store._requests

    usual = requests.ask

    async def ask(message, *, timeout_s):
        requests.ask = usual
        await requests.ask(message, timeout_s=timeout_s)
        await meanwhile()
        return await requests.ask(as_attempt(message, 1, 0.1), timeout_s=timeout_s)

    requests.ask = ask


@pytest.mark.slow
def test_a_repeated_put_does_not_let_its_client_replace_what_it_has_not_seen() -> None:
    async def main(sim: Simulation) -> None:
        async with sim.client("ann") as store:
            seats = store.bucket(SEATS)
            lose_first_answer(store, lambda: sim.store.bucket(SEATS).overwrite("12A", b"bob"))
            stored = await seats.put("12A", b"ann")
            with pytest.raises(ConditionFailed) as refused:
                await seats.put("12A", b"eve", context=stored)
            assert refused.value.found.one() == b"bob"

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_lock_that_was_lost_before_its_answer_came_is_not_held() -> None:
    async def main(sim: Simulation) -> None:
        async with sim.client("ann") as store:
            lose_first_answer(store, sim.store.lock("nightly", ttl=30, wait=5).__aenter__)
            with pytest.raises(Locked):
                await store.lock("nightly", ttl=1, wait=0).__aenter__()

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_ttl_of_all_strong_buckets_ends_no_lock() -> None:
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket("strong/", ttl=1)
        async with sim.store.lock("nightly", ttl=30), sim.client("other") as other:
            with pytest.raises(Locked):
                await other.lock("nightly", wait=20).__aenter__()

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_what_only_the_others_have_accepted_is_decided_without_a_request() -> None:
    """Else scans and backups lack an acknowledged write until somebody gets its key."""

    async def main(sim: Simulation) -> None:
        (key,) = keys_of(sim, 1)
        view = sim.nodes[1].view
        second = view.route(view.partition_of(routing_key(SEATS, key))).primaries[1]
        (coordinator,) = [k for k, node in sim.nodes.items() if node.view.me == second]
        sim.crash(1)
        await trio.sleep(5)
        await sim.store.bucket(SEATS).put(key, b"alice")
        sim.crash(coordinator, lose="all")  # Before its copy is on disk, or anybody hears of it.
        sim.restart(1)
        sim.restart(coordinator)
        await sim.wait_converged()
        await trio.sleep(3 * SETTLE_S)
        assert [each async for each in sim.store.bucket(SEATS).scan()] == [key]

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["scan", "find"])
def test_pages_have_what_was_acknowledged_just_before_the_coordinator_failed(how: str) -> None:
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket(SEATS, codec="json", index="row")
        await trio.sleep(10)
        seats = sim.store.bucket(SEATS)
        gone, new = keys_of(sim, 1, 2)
        await seats.put(gone, {"row": 1})
        await trio.sleep(1)
        await seats.delete(gone)
        await seats.put(new, {"row": 1})
        sim.crash(1)
        page = seats.scan(values=True) if how == "scan" else seats.find("row", 1)
        assert [each.key async for each in page] == [new]
        assert not page.degraded

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_page_of_many_large_proposals_is_cut_and_goes_on() -> None:
    async def main(sim: Simulation) -> None:
        seats, keys = sim.store.bucket(SEATS), keys_of(sim, 1, 40)
        for node in (2, 3):  # They never hear what was chosen.
            sim.nodes[node].proposals.choose = lambda chosen: None
        for key in keys:
            await seats.put(key, bytes(2**20))
        sim.crash(1)
        assert sorted([each.key async for each in seats.scan(values=True)]) == sorted(keys)

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


def test_properties_from_an_earlier_release_make_no_strong_bucket_weak() -> None:
    async def main(sim: Simulation) -> None:
        earlier = BucketProperties(r=1, w=1, resolver="last_write_wins")
        await sim.nodes[1].membership.state.decide(buckets=[BucketEntry(SEATS, 1, earlier)])
        await sim.wait_converged()
        async with sim.client("new") as store:
            seats = store.bucket(SEATS)
            await seats.put("12A", b"alice")
            with pytest.raises(ConditionFailed):
                await seats.put("12A", b"bob")
            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(seats.update, "12A", lambda value: value + b"!")
            assert (await seats.get("12A")).one() == b"alice!!!!!"

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


def test_siblings_from_an_earlier_release_are_kept_until_a_put_replaces_them() -> None:
    async def main(sim: Simulation) -> None:
        for value in (b"alice", b"bob"):
            await sim.store.bucket("plain").put("12A", value, w="all")
        plain, strong = routing_key("plain", "12A"), routing_key(SEATS, "12A")
        for node in sim.nodes.values():
            record = node.replica.get(node.view.partition_of(plain), plain)
            copy = ReplicaPut(node.view.partition_of(strong), strong, 0, record)
            node.replica.merge([copy], lambda error: None)
        seats = sim.store.bucket(SEATS)
        with pytest.raises(SiblingsFound, match="from before its bucket was strong"):
            await seats.update("12A", lambda value: value)
        found = await seats.get("12A")
        assert found.values == (b"alice", b"bob")
        await seats.put("12A", b"eve", context=found)
        assert (await seats.get("12A")).values == (b"eve",)

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


def test_a_get_shows_a_proposal_that_becomes_a_copy_while_it_reads() -> None:
    async def main(sim: Simulation) -> None:
        (key,) = keys_of(sim, 1)
        successor, late = sim.nodes[2], []
        choose, begin = successor.proposals.choose, successor.coordinators.strong._read
        for node in sim.nodes.values():
            node.proposals.choose = late.extend
        await sim.store.bucket(SEATS).put(key, b"alice")

        def hear_of_it_meanwhile(*arguments, **named) -> None:
            begin(*arguments, **named)
            choose(late)

        successor.coordinators.strong._read = hear_of_it_meanwhile
        found = await get_at(sim, 2, routing_key(SEATS, key))
        assert b"alice" in (found.record or b"")

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


def test_keys_are_served_while_their_first_primary_is_being_filled() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        first = sim.nodes[1]
        partition = first.view.partition_of(routing_key(SEATS, key))
        await seats.put(key, b"ann")
        first.background.bootstrap._reachable_sources = list  # Filling takes long.
        first.in_sync_replicas.hold(partition, [sim.nodes[2].view.me])
        first.coordinators.strong.terms.end_all()
        assert (await seats.get(key)).one() == b"ann"
        await seats.update(key, lambda name: name + b"a")
        assert (await seats.get(key)).one() == b"anna"
        assert not first.in_sync_replicas.is_voting(partition)

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_keys_are_served_while_hints_wait_for_their_primaries() -> None:
    async def never_deliver(target) -> None:
        await trio.sleep_forever()

    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        await seats.put(key, b"ann")
        for node in sim.nodes.values():
            node.background.hint_delivery._deliver = never_deliver
        sim.crash(1)
        for number in range(KEYS):
            await sim.store.bucket("plain").put(f"{number}", b"value")
        sim.restart(1)
        while 1 not in sim.nodes or sim.nodes[1].view.me not in sim.nodes[1].view.hinted:  # noqa: ASYNC110
            await trio.sleep(0.1)
        await trio.sleep(5.0)  # Until it coordinates again.
        assert (await seats.get(key)).one() == b"ann"

    Simulation(nodes=4).run(main)


@pytest.mark.slow
def test_a_get_finds_what_only_a_damaged_copy_and_proposals_have() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        first, stored_key = sim.nodes[1], routing_key(SEATS, key)
        await seats.put(key, b"ann")
        await trio.sleep(0.1)  # Until all have heard that it was chosen.
        for number in (2, 3):  # They do not hear it of the next one.
            sim.nodes[number].proposals.choose = lambda chosen: None
        await seats.overwrite(key, b"bob")
        await first.committer.drain()
        row = Space.RECORDS, first.view.partition_of(stored_key), stored_key
        assert sim.host(1).disk.corrupt_row(sim.host(1).database, row)
        first.committer.save_memory(is_short=True)  # Which empties its cache.
        assert (await seats.get(key)).one() == b"bob"

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_change_is_found_by_its_field_before_the_others_hear_that_it_was_chosen() -> None:
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket(SEATS, codec="json", index="row")
        await trio.sleep(5.0)  # Until the index is built.
        seats = sim.store.bucket(SEATS, codec="json")
        for row in range(30):
            await seats.put(f"{row}A", {"row": row})
            assert [found.key async for found in seats.find("row", row)] == [f"{row}A"]

    Simulation(nodes=3).run(main)


def test_a_context_of_another_key_is_called_so() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        own, others = await seats.put("12A", b"ann"), await seats.put("12B", b"bob")
        await seats.overwrite("12A", b"eve")
        with pytest.raises(ConditionFailed, match="has been written since it was read: retry"):
            await seats.put("12A", b"joe", context=own)
        with pytest.raises(ConditionFailed, match="of another key"):
            await seats.put("12A", b"joe", context=others)

    Simulation(nodes=3).run(main)


def test_a_single_copy_has_only_what_was_decided() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        await seats.put(key, b"ann")
        await trio.sleep(0.1)  # Until all have heard that it was chosen.
        # Node 2 accepts what node 1 proposes, which does not hear of that.
        sim.split([1, 2], [3])
        sim.network.block([("n2", "n1")])
        await leave_undecided(seats, key, b"bob")
        place = sim.nodes[2].view.partition_of(routing_key(SEATS, key)), routing_key(SEATS, key)
        assert b"bob" in (sim.nodes[2].proposals.newest(*place) or b""), "it is accepted"
        for node in ("n1", "n2"):
            assert (await seats.get(key, node=node)).one() == b"ann"

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_coordinator_that_lost_its_disk_does_not_go_on_where_it_was() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        keys, me = keys_of(sim, 2, 12), sim.nodes[2].view.me
        for value in (b"ann", b"bob", b"eve"):
            for key in keys:
                await seats.overwrite(key, value)
        sim.crash(2)
        sim.host(2).disk.wipe()
        sim.restart(2)
        # It is asked as soon as the others see it again, before its copies are filled.
        while not all(node.view.is_up(me) for node in sim.nodes.values()) or 2 not in sim.nodes:  # noqa: ASYNC110
            await trio.sleep(0.002)
        for key in keys:
            assert (await seats.get(key)).one() == b"eve"
            await seats.overwrite(key, b"joe")
            assert (await seats.get(key)).one() == b"joe"

    Simulation(nodes=5).run(main)


@pytest.mark.parametrize("is_first", [True, False])
def test_a_node_counts_only_once_its_proposals_are_known(is_first: bool) -> None:
    """Nodes 2 and 3 ask for one ballot. Node 3 gets it before it has heard what node 2 accepted."""

    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        routing = routing_key(SEATS, key)
        partition = sim.nodes[1].view.partition_of(routing)
        await seats.put(key, b"ann")
        hears_again = sim.network.block([("n1", "n3")])
        await seats.overwrite(key, b"bob")
        # Node 2 has accepted this, node 3 has not. Neither hears that it was chosen.
        sim.network.block([("n1", "n2")])
        hears_again()
        if is_first:
            sim.slow((1, 2), delay_s=0.03)  # Node 1 promises the ballot to node 3.
        meets_again = sim.network.slow({("n2", "n3"): 0.1, ("n3", "n2"): 0.1})

        async def ask(node: int, timeout_s: float) -> None:
            with suppress(QuorumNotMet):
                await take_ballot(sim, node, partition, timeout_s)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, 2, 0.001)
            nursery.start_soon(ask, 3, 1.0)
        meets_again()
        sim.slow((1, 3), delay_s=0.05)  # So node 2 is the first to answer.
        await get_at(sim, 3, routing)
        sim.heal()
        assert (await seats.get(key)).one() == b"bob"

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_deleted_value_is_not_proposed_again_once_its_tombstone_is_gone() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        place = sim.nodes[1].view.partition_of(routing_key(SEATS, key)), routing_key(SEATS, key)
        sim.split([1, 2], [3])
        await seats.put(key, b"ann")
        sim.crash(2, lose="all")
        sim.heal()
        await trio.sleep(1.0)
        await seats.delete(key)
        sim.restart(2)
        # Node 2 still has the proposal, and gets the tombstone as a copy.
        while 2 not in sim.nodes or sim.nodes[2].replica.get(*place) is None:  # noqa: ASYNC110
            await trio.sleep(0.01)
        await trio.sleep(0.03)
        sim.crash(2, lose="all")
        sim.restart(2)
        await sim.wait_converged()
        sim.nodes[2].proposals.undecided = list  # It would otherwise resolve a proposal itself.
        while any(node.replica.get(*place) for node in sim.nodes.values()):  # noqa: ASYNC110
            await trio.sleep(1.0)
        await take_ballot(sim, 2, place[0], 1.0)  # A new ballot brings up all proposals.
        assert b"ann" not in ((await get_at(sim, 2, place[1])).record or b"")
        assert not (await seats.get(key)).exists

    Simulation(nodes=3, forget_after_s=5.0).run(main)


@pytest.mark.slow
def test_a_copy_counts_only_once_all_its_sources_have_filled_it() -> None:
    """Node 2 has lost its disk. Node 1 alone still has a change that both had accepted."""

    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        partition, third = sim.nodes[1].view.partition_of(routing_key(SEATS, key)), sim.nodes[3]
        await seats.put(key, b"ann")
        await trio.sleep(0.1)  # Until all have heard that it was chosen.
        sim.split([1, 2], [3])
        await seats.overwrite(key, b"bob")
        sim.crash(1)
        sim.crash(2)
        sim.host(2).disk.wipe()
        sim.heal()
        sim.restart(2)
        while 2 not in sim.nodes or not is_filled_from(sim.nodes[2], third, partition):  # noqa: ASYNC110
            await trio.sleep(0.01)
        with pytest.raises(QuorumNotMet) as refused:
            await seats.get(key)
        assert refused.value.down == (), "two are up, and one of them is to be filled"
        sim.restart(1)
        await sim.wait_converged()
        assert (await seats.get(key)).one() == b"bob"

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_node_that_lost_its_disk_knows_again_what_it_had_promised() -> None:
    async def main(sim: Simulation) -> None:
        def promised() -> list[int]:
            proposals = sim.nodes[2].proposals
            return [proposals.promised(partition).ballot for partition in range(PARTITIONS)]

        for key in range(KEYS):
            await sim.store.bucket(SEATS).put(f"seat {key}", b"ann")
        before = promised()
        assert all(before)
        sim.crash(2)
        sim.host(2).disk.wipe()
        sim.restart(2)
        await sim.wait_converged()
        assert all(now >= earlier for now, earlier in zip(promised(), before, strict=True))

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_nobody_hears_of_what_a_minority_has_accepted() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        await seats.put(key, b"ann")
        sim.split([1], [2, 3])
        await leave_undecided(seats, key, b"bob")
        shown: list[bytes] = []
        while len(shown) < 2:  # Until the others take over.
            with suppress(DynamoError):
                shown += (await seats.get(key, timeout=LATE_S)).values
            shown += await shown_by_refusal(seats, key)
        assert set(shown) == {b"ann"}

    Simulation(nodes=3).run(main)


def test_a_promise_counts_in_the_round_that_asked_for_it() -> None:
    """Node 2 asks for a second ballot. It hears late from node 3, which has accepted more since."""

    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        (key,) = keys_of(sim, 1)
        routing = routing_key(SEATS, key)
        partition = sim.nodes[2].view.partition_of(routing)
        await seats.put(key, b"ann")
        await take_ballot(sim, 2, partition, 1.0)
        await trio.sleep(0.1)
        sim.split([1, 3], [2])
        await seats.overwrite(key, b"bob")
        sim.crash(1)
        sim.heal()
        sim.split([1], [2, 3])  # What node 1 has sent to node 2 does not arrive either.
        sim.network.slow({("n3", "n2"): 0.1})
        await get_at(sim, 2, routing)
        assert (await seats.get(key)).one() == b"bob"

    Simulation(nodes=3).run(main)


@pytest.mark.slow
def test_a_key_at_rest_takes_no_more_room_than_in_another_bucket() -> None:
    def held_bytes(sim: Simulation) -> int:
        return sum(
            len(key) + len(row)
            for node in sim.nodes.values()
            for space in (Space.RECORDS, Space.META)
            for partition in range(node.view.ring.partitions)
            for key, row in node.copies.store.scan(space, partition, b"", 1000).rows
        )

    async def main(sim: Simulation) -> None:
        sizes = [held_bytes(sim)]
        for name in ("seats", SEATS):
            for key in range(KEYS):
                await sim.store.bucket(name).put(f"seat {key}", bytes(100))
            await trio.sleep(2 * SETTLE_S)  # The rows of proposals are removed then.
            sizes.append(held_bytes(sim))
        before, other, strong = sizes
        more_bytes = (strong - other - (other - before)) / KEYS / len(sim.nodes)
        assert more_bytes < len("strong/") + 2, "which its name has, and a ballot per partition"

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_place_that_moves_takes_along_what_was_accepted() -> None:
    """Nodes 1 and 4 alone have accepted a change. Node 1 is away when node 4 gives its place up."""

    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        ids = {number: node.view.me for number, node in sim.nodes.items()}

        def primaries(key: str) -> set[bytes]:
            view = sim.nodes[2].view
            return set(view.route(view.partition_of(routing_key(SEATS, key))).primaries)

        keys = [key for key in keys_of(sim, 1, 100) if primaries(key) == {ids[1], ids[2], ids[4]}]
        assert keys
        for key in keys:
            await seats.put(key, b"ann")
        await trio.sleep(0.1)  # Until all have heard that it was chosen.
        sim.split([1, 4], [2])
        for key in keys:
            await seats.overwrite(key, b"bob")
        sim.crash(1)
        await sim.store.admin.leave("n4")
        while not (moved := [key for key in keys if ids[4] not in primaries(key)]):  # noqa: ASYNC110
            await trio.sleep(0.1)
        for key in moved:
            assert (await seats.get(key)).one() == b"bob"

    Simulation(seed=2, nodes=4).run(main)


@pytest.mark.slow
def test_a_replica_that_missed_a_ballot_promises_it_when_another_one_fails():
    async def main(sim):
        seats = sim.store.bucket("strong/seats", codec="json")
        keys = [f"{number}A" for number in range(24)]
        for away, failed in ((1, 2), (2, 3), (3, 1)):
            sim.pause(away)
            await trio.sleep(15.0)  # Until the links to it are closed.
            for key in keys:  # By ballots that this node has not promised.
                await seats.overwrite(key, away)
            sim.resume(away)
            await trio.sleep(3.0)
            sim.crash(failed)
            await trio.sleep(5.0)  # Until it is known to be down.
            for key in keys:
                began_s = trio.current_time()
                await seats.update(key, lambda value: value + 1)
                assert trio.current_time() - began_s < 1.5
            sim.restart(failed)
            await trio.sleep(10.0)

    Simulation(seed=4, nodes=3).run(main)


@pytest.mark.slow
def test_strong_keys_are_served_while_most_nodes_have_the_previous_release() -> None:
    async def main(sim: Simulation) -> None:
        for node in (1, 2):
            sim.crash(node)
            sim.host(node).level = LEVEL_WITH_STRONG
            sim.restart(node)
            await sim.wait_converged()
        for node in (1, 2, 3):
            counter = sim.store.bucket(SEATS).counter(keys_of(sim, node)[0])
            assert [await counter.add(1), await counter.add(1)] == [1, 2]

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


def test_a_key_stays_writable_after_a_clock_that_was_ahead_is_corrected() -> None:
    async def main(sim: Simulation) -> None:
        orders, clock = sim.store.bucket(SEATS).counter("orders"), sim.host(1).clock
        writers = FEW_RECEIPTS + 4
        clock.jump(3600)
        await in_parallel(orders.add, writers)
        clock.jump(120)
        await orders.add()  # This evicts receipts, so the key's own floor is in the future.
        clock.correct()
        assert await orders.add() == writers + 2

    Simulation(nodes=1, partitions=PARTITIONS).run(main)


def test_concurrent_calls_share_the_work_of_settling() -> None:
    async def main(sim: Simulation) -> None:
        orders, requests = sim.store.bucket(SEATS).counter("orders"), sim.store._requests
        writers, sent, send = 40, [], requests.session.request

        async def add_and_cancel() -> None:
            with trio.move_on_after(LATE_S):
                await orders.add()

        sim.pause(1)
        for _ in range(3):  # Only the first additions are sent. Later ones wait for settling.
            await in_parallel(add_and_cancel, writers)
        assert [len(each) for each in requests.writes.unsettled.values()] == [writers]
        sim.resume(1)
        requests.session.request = lambda *arguments: (sent.append(arguments), send(*arguments))
        await in_parallel(orders.add, writers)
        assert len(sent) <= 5 * writers
        assert not requests.writes.unsettled

    Simulation(nodes=1, partitions=PARTITIONS).run(main)


def test_a_cancelled_update_that_shares_a_write_is_not_applied_after_a_get() -> None:
    async def main(sim: Simulation) -> None:
        seats, requests = sim.store.bucket(SEATS), sim.store._requests
        ask = requests.ask

        async def delay_puts(message, *, timeout_s):
            await trio.sleep(2 * LATE_S if isinstance(message, Put) else 0.01)
            return await ask(message, timeout_s=timeout_s)

        requests.ask = delay_puts
        async with trio.open_nursery() as nursery:
            nursery.start_soon(seats.update, "12A", lambda _: b"ann")
            await trio.sleep(0.001)
            with trio.move_on_after(LATE_S):
                await seats.update("12A", lambda names: names + b" and bob")
            shown = (await seats.get("12A")).values
        assert shown == (await seats.get("12A")).values == (b"ann and bob",)

    Simulation(nodes=1, partitions=PARTITIONS).run(main)


def test_a_set_that_has_outgrown_plain_values_can_be_restored() -> None:
    async def main(sim: Simulation) -> None:
        seats, ask = sim.store.bucket(SEATS), sim.store._requests.ask
        members = {letter * (STRONG_VALUE_BYTES_MAX // 2) for letter in (b"a", b"b")}
        for member in sorted(members):
            await seats.set_of("taken").add(member)
        key = routing_key(SEATS, "taken")
        (held,) = decode_record((await ask(Get(key, Quorum(), 0), timeout_s=5)).record).siblings
        await seats.delete("taken")
        saved = SavedKey(key, 0, bytes(16), [SavedValue(held.value, 0, dict(held.fields))])
        assert not (await ask(RestoreMany([saved], 0), timeout_s=5)).failures
        assert await seats.set_of("taken").value() == members

    Simulation(nodes=1, partitions=PARTITIONS).run(main)
