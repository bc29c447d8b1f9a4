"""Which node a client asks: primaries first, slow ones later, failed and down ones last."""

from __future__ import annotations

from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.client.routing.router import (
    AVOID_S,
    BUSY_S,
    HEDGED_S,
    IN_FLIGHT_MAX,
    Router,
    Routing,
)
from dynamo_py.errors import ProtocolError
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.client.cluster import Explain, Ring, RingNode
from dynamo_py.wire.client.values import Get, Put, Quorum
from ring import PreferenceLists
from ring import Ring as Placed

IDS = [bytes([number]) * 16 for number in range(1, 6)]


def told(
    *, nodes: int = 4, partitions: int = 8, down: tuple[int, ...] = (), hidden: tuple[int, ...] = ()
) -> Ring:
    """A ring of nodes that own tokens in turn; the hidden ones let no client connect."""
    listed = [
        RingNode(
            IDS[i],
            f"n{i}",
            "" if i in hidden else f"127.0.0.1:{7700 + i}",
            "",
            "down" if i in down else "up",
        )
        for i in range(nodes)
    ]
    return Ring("dynamo", b"c" * 16, 3, 5, listed, [t % nodes for t in range(partitions)])


def address(i: int) -> str:
    return f"127.0.0.1:{7700 + i}"


@given(st.none() | st.binary(max_size=16), st.sets(st.integers(0, 3)))
def test_primaries_come_first_and_fallbacks_are_in_the_order_of_the_preference_list(salt, down):
    ring = told(down=tuple(down))
    lists = PreferenceLists(Placed(tuple(IDS[i] for i in ring.owners), 3))
    routing = Routing(ring, salt)
    for partition in range(8):
        found = lists.of_partition(partition)
        primaries = {address(IDS.index(node)) for node in found.primaries}
        fallbacks = [address(IDS.index(node)) for node in lists.fallbacks(partition)]
        downs = {address(i) for i in down}
        order = routing.order(partition)
        assert sorted(order) == routing.addresses
        assert [a for a in order if a in fallbacks] == sorted(fallbacks, key=downs.__contains__)
        assert routing.primaries_up(partition) == order[: len(primaries - downs)]
        assert set(routing.primaries_up(partition)) == primaries - downs


def test_addresses_that_the_user_gave_are_asked_after_those_of_the_ring():
    routing = Routing(told(), given=(address(0), "outside:7700"))
    assert [order[-1] for order in map(routing.order, range(8))] == ["outside:7700"] * 8
    assert all(routing.order(partition).count(address(0)) == 1 for partition in range(8))


def test_a_client_prefers_one_coordinator_for_its_keys():
    lists = PreferenceLists(Placed(tuple(IDS[i] for i in told().owners), 3))
    asked: Counter[str] = Counter()
    for client in range(40):
        routing = Routing(told(), bytes([client]))
        ((first, partitions),) = Counter(routing.order(p)[0] for p in range(8)).most_common(1)
        node = IDS[int(first[-1])]
        assert partitions == sum(node in lists.of_partition(p).primaries for p in range(8))
        asked[first] += 1
    assert len(asked) == 4, "clients differ"


@given(st.binary(max_size=16), st.integers(1, 4))
def test_new_nodes_change_a_clients_order_only_by_themselves(salt, nodes):
    before, after = Routing(told(nodes=nodes), salt), Routing(told(nodes=5), salt)
    old = [address for address in after.order(0) if address in before.addresses]
    primaries = set(before.primaries_up(0)) & set(after.primaries_up(0))
    assert [a for a in old if a in primaries] == [a for a in before.order(0) if a in primaries]


def test_conditional_puts_of_all_clients_go_to_one_primary():
    for down in ((), (1,)):
        routings = [Routing(told(down=down), salt) for salt in (None, b"a", b"b", b"c")]
        ((first, second, *_),) = {tuple(routing.arbiters(1)) for routing in routings}
        assert first != address(1) or not down
        router = Router(("127.0.0.1:1",))
        router.learn(told(down=down))
        order = router.order(1, 0.0)
        assert router.arbiter_first(1, order)[0] == first
        assert sorted(router.arbiter_first(1, order)) == sorted(order)
        router.failed(first, 0.0)
        assert router.arbiter_first(1, router.order(1, 0.0))[0] == second


def test_nodes_that_are_down_are_asked_last():
    assert Routing(told(down=(0, 1))).order(0) == [address(i) for i in (2, 3, 0, 1)]


def test_nodes_without_an_address_for_clients_are_left_out():
    routing = Routing(told(hidden=(1,)))
    assert routing.order(0) == [address(i) for i in (0, 2, 3)]
    assert routing.addresses == [address(i) for i in (0, 2, 3)]


def test_tokens_of_owners_that_are_not_listed_are_passed_over():
    ring = told()
    routing = Routing(
        Ring(ring.cluster, ring.cluster_id, 3, 5, ring.nodes, [-1, 99, 0, 1, 2, 3, 0, 1])
    )
    assert routing.order(0)[:2] == [address(0), address(1)]
    assert set(routing.order(0)) == {address(i) for i in range(4)}


@pytest.mark.parametrize(("owners", "replicas"), [([], 3), ([0, 1, 2], 3), ([0], 0)])
def test_a_malformed_ring_is_a_protocol_error(owners, replicas):
    ring = told()
    with pytest.raises(ProtocolError):
        Routing(Ring("dynamo", ring.cluster_id, replicas, 5, ring.nodes, owners))


@given(st.binary(min_size=1, max_size=30))
def test_a_keys_partition_is_within_the_ring(key):
    assert 0 <= Routing(told()).partition_of(key) < 8


def test_without_a_ring_the_given_addresses_are_asked_in_turn():
    router = Router(("a:1", "b:1", "c:1"))
    orders = [router.order(None, 0.0) for _ in range(3)]
    assert {order[0] for order in orders} == {"a:1", "b:1", "c:1"}
    assert all(sorted(order) == ["a:1", "b:1", "c:1"] for order in orders)
    assert router.order(7, 0.0)  # A partition says nothing yet.
    assert (router.digest, router.routing) == (0, None)


def test_with_a_ring_its_addresses_are_known_beside_those_given():
    router = Router(("a:1", address(0)))
    router.learn(told())
    assert router.addresses == [address(i) for i in range(4)] + ["a:1"]
    assert router.digest == 5
    assert set(router.order(None, 0.0)) == set(router.addresses)
    assert router.order(2, 0.0) == [address(i) for i in (0, 2, 3, 1)] + ["a:1"]


def test_an_address_that_failed_is_asked_last_for_a_while():
    router = Router((address(0),))
    router.learn(told())
    router.failed(address(0), 100.0)
    assert router.order(0, 100.0) == [address(i) for i in (1, 2, 3, 0)]
    assert router.order(0, 100.0 + AVOID_S) == [address(i) for i in (0, 1, 2, 3)]
    router.failed(address(0), 100.0)
    router.answered(address(0))
    assert router.order(0, 100.0) == [address(i) for i in (0, 1, 2, 3)]


@given(st.lists(st.integers(0, 3), max_size=6))
def test_every_address_is_in_the_order_once_whatever_failed(failed):
    router = Router((address(0),))
    router.learn(told(down=(2,)))
    for i in failed:
        router.failed(address(i), 0.0)
    assert sorted(router.order(3, 0.0)) == [address(i) for i in range(4)]


def test_without_client_addresses_in_the_ring_the_given_ones_are_asked():
    router = Router(("a:1",))
    router.learn(told(hidden=(0, 1, 2, 3)))
    assert router.order(0, 0.0) == ["a:1"]


def test_properties_of_buckets_come_with_the_ring():
    router = Router(())
    assert router.properties_of("carts") == BucketProperties()
    carts = BucketProperties(codec="json")
    router.learn(msgspec.structs.replace(told(), buckets=[BucketEntry("carts", 1, carts)]))
    assert router.properties_of("carts") == carts
    assert router.properties_of("other") == BucketProperties()
    router.learn(told())
    assert router.properties_of("carts") == BucketProperties()


def test_properties_that_a_client_has_set_hold_at_once_also_if_a_ring_lacks_them():
    json, cbor = BucketProperties(codec="json"), BucketProperties(codec="cbor")
    router = Router(())
    router.learn(told())
    router.bucket_set(BucketEntry("carts", 2, json))
    for version, in_ring, held in ((1, cbor, json), (2, json, json), (3, cbor, cbor)):
        entry = BucketEntry("carts", version, in_ring)
        router.learn(msgspec.structs.replace(told(), buckets=[entry]))
        assert router.properties_of("carts") == held


# --- latencies ----------------------------------------------------------------------------------

GET = Get(b"b\0k", Quorum(), 5)
PUT = Put(b"b\0k", b"v", b"", bytes(16), 0, Quorum(), 5)


def routed(took_s: dict[int, float], *, nodes: int = 4, down: tuple[int, ...] = ()) -> Router:
    """A router whose gets those nodes have answered so fast, the last time at 1 s."""
    router = Router((address(0),))
    router.learn(told(nodes=nodes, down=down))
    measured = router.measured(GET)
    assert measured is not None
    for i, its_s in took_s.items():
        measured.sent(address(i), 1.0 - its_s)
        measured.end(address(i), 1.0 - its_s, 1.0, is_answered=True)
    return router


def around(router: Router, message: Get | Put = GET, now: float = 1.0) -> list[str]:
    """The order for partition 0, slow ones passed over."""
    measured = router.measured(message)
    assert measured is not None
    return router.around_slow(0, router.order(0, now), measured, now)


def test_the_cached_order_is_returned_while_no_node_is_slow():
    router = routed({0: 0.006, 1: 0.001, 2: 0.001})
    assert around(router) is router.order(0, 1.0)


def test_a_slow_primary_comes_after_the_others_and_before_a_fallback():
    router = routed({0: 0.1, 1: 0.001})
    assert around(router) == [address(i) for i in (1, 2, 0, 3)]


def test_the_order_stays_if_all_primaries_are_slow():
    """It would have to ask them."""
    router = routed({0: 0.1, 1: 0.1, 2: 0.1, 3: 0.001})
    assert around(router) == [address(i) for i in (0, 1, 2, 3)]


def test_slowness_is_judged_against_nodes_that_are_up():
    assert around(routed({0: 0.1}, nodes=2, down=(1,))) == [address(0), address(1)]
    router = routed({0: 0.1}, nodes=3)
    for i in (1, 2):
        router.failed(address(i), 1.0)
    assert around(router) == [address(i) for i in (0, 1, 2)]
    router.answered(address(2))
    assert around(router) == [address(i) for i in (2, 0, 1)]


def test_a_busy_node_is_passed_over_for_a_less_busy_primary():
    router = routed({})
    measured = router.measured(PUT)
    assert measured is not None
    seen = []
    for _ in range(3 * IN_FLIGHT_MAX + 3):
        order = router.order(0, 1.0, measured)
        assert sorted(order) == [address(i) for i in range(4)]
        measured.sent(order[0], 1.0)
        seen.append(order[0])
    # The fourth node is no primary. Where all have enough, each gets its share of the rest.
    assert Counter(seen) == {address(i): IN_FLIGHT_MAX + 1 for i in range(3)}
    assert seen[:-3] == sorted(seen[:-3])

    for _ in range(2):
        measured.end(address(1), 1.0, 1.0, is_answered=True)
    assert router.order(0, 1.0, measured)[0] == address(1)
    router.failed(address(1), 1.0)
    assert router.order(0, 1.0, measured)[0] == address(0)


def test_gets_and_puts_are_measured_apart_and_other_requests_not_at_all():
    router = routed({0: 0.1})
    assert around(router, GET)[0] == address(1)
    assert around(router, PUT)[0] == address(0)
    assert router.measured(Explain(b"b\0k")) is None
    assert router.measured(msgspec.structs.replace(GET, only="n1")) is None
    assert Router(("a:1",)).measured(GET) is None, "nothing is chosen without a ring"


@given(st.dictionaries(st.integers(0, 3), st.floats(0, 1)), st.lists(st.integers(0, 3)))
def test_every_address_is_in_the_order_once_whatever_is_slow(took_s, failed):
    router = routed(took_s)
    for i in failed:
        router.failed(address(i), 1.0)
    assert sorted(around(router)) == [address(i) for i in range(4)]


def test_copies_are_compared_of_two_quick_primaries_while_no_other_get_is_in_flight():
    partition = 0
    first, second, third = address(0), address(1), address(2)
    assert routed({}).copies(partition, 1.0) == [first, second]
    assert routed({1: 0.2}).copies(partition, 1.0) == [first, third]
    assert routed({}, down=(0,)).copies(partition, 1.0) == [second, third]
    router = routed({})
    router.failed(second, 1.0)
    assert router.copies(partition, 1.0) == [first, third]
    router._stats.gets.sent(first, 1.0)
    assert router.copies(partition, 1.0) == []


def test_after_a_pause_three_copies_are_compared_though_one_get_is_not_answered():
    router = routed({})
    everybody = [address(0), address(1), address(2)]
    router.start_hedging(1.0)
    assert router.copies(0, 1.0) == everybody
    assert router.copies(0, 1.0, may_hedge=False) == everybody[:2]
    router._stats.gets.sent(address(0), 1.0)
    assert router.copies(0, 1.0) == everybody[1:]
    assert router.copies(0, 1.0, may_hedge=False) == []
    router._stats.gets.sent(address(0), 1.0)
    assert router.copies(0, 1.0) == [], "other gets are in flight"
    router._stats.gets.end(address(0), 1.0, 1.0, is_answered=True)
    router._stats.gets.sent(address(1), 1.0)
    assert len(router.copies(0, 1.0)) < 2, "another get is in flight"
    router._stats.gets.end(address(0), 1.0, 1.0, is_answered=True)
    router._stats.gets.end(address(1), 1.0, 1.0, is_answered=True)
    assert router.copies(0, 1.0 + HEDGED_S) == everybody[:2]
    router.stop_hedging()
    assert router.copies(0, 1.0) == everybody[:2]


def test_three_copies_are_compared_where_only_one_primary_is_quick():
    router = routed({0: 0.2, 2: 0.2})
    assert router.copies(0, 1.0) == [address(0), address(1), address(2)]
    assert router.copies(0, 1.0, may_hedge=False) == [address(1)]


def test_a_busy_node_sends_gets_to_coordinators_for_a_while():
    router = routed({})
    router.prefer_coordinators(1.0)
    assert router.copies(0, 1.0 + BUSY_S / 2) == []
    assert len(router.copies(0, 1.0 + BUSY_S * 2)) == 2


def test_the_primaries_come_before_the_other_nodes_of_a_machine_that_may_be_cut_off():
    ring = told(nodes=5, down=(1, 2))
    nodes = [n._replace(machine=m) for n, m in zip(ring.nodes, "abcaa", strict=True)]
    assert Routing(msgspec.structs.replace(ring, nodes=nodes)).order(0) == [*map(address, range(5))]


def test_changes_stay_at_a_busy_arbiter_but_leave_one_that_has_stalled_or_failed():
    router, order = routed({}), [address(i) for i in (2, 1, 0, 3)]
    router.measured(Put(b"", b"", b"", b"", 0, Quorum(), 0)).sent(address(0), 1.0)
    assert router.for_change(0, order, 1.1)[0] == address(0)
    assert router.for_change(0, order, 1.3) is None
    router.failed(address(0), 1.3)
    assert router.for_change(0, order, 1.3)[0] == address(1)
