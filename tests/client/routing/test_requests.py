"""Requests to scripted nodes over loopback: repeated elsewhere or not, and until when."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio
import trio.testing

from builders import build_trio_requests
from dynamo_py.client.backends import on_trio
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.client.routing.requests import ask_for
from dynamo_py.client.routing.router import Router
from dynamo_py.client.transport import retries
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    QuorumNotMet,
    StorageError,
    TooManySiblings,
    WrongState,
)
from dynamo_py.net.links import latencies as latencies_module
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.wire.client.values import AskRoom, Fetched, Get, Put, Quorum, Scan, ScanPage, Stored

STORED = Stored(b"", ["n1"], [], False, 1, 1)
FETCHED = Fetched(None, 0, ["n1"], False, 1)
PLENTY_S = 30.0
"""Long enough that no deadline comes in the way, however slow the machine."""


@pytest.fixture(autouse=True)
def short_attempts(monkeypatch):
    monkeypatch.setattr(retries, "ATTEMPT_S_MIN", 0.2)
    monkeypatch.setattr(retries, "ATTEMPT_SHARE", 0.01)


@pytest.fixture(autouse=True)
def nobody_is_slow(monkeypatch):
    """However slow this machine is for a moment, the order is that of the placement."""
    monkeypatch.setattr(latencies_module, "SLOW_S", PLENTY_S)


SLOW_S = 1.0
"""So long must a node be silent to be slow, where a test is about it."""


@pytest.fixture
def some_are_slow(nobody_is_slow, monkeypatch):
    monkeypatch.setattr(latencies_module, "SLOW_S", SLOW_S)
    monkeypatch.setattr(latencies_module, "LATENCY_S_MAX", 10 * SLOW_S)


def without_age(asked: Put) -> Put:
    """All that an attempt is but for the time since the first one."""
    return msgspec.structs.replace(asked, age_ms=0)


async def until(is_so: Callable[[], bool]) -> None:
    """Wait until the other tasks have made it so."""
    while not is_so():
        await trio.testing.wait_all_tasks_blocked(0.005)


@asynccontextmanager
async def connected(cluster, *, to=None):
    """Requests with a live link to every node, which go to the first one where they can."""
    requests = build_trio_requests(
        real_environment(), to or cluster.addresses, cluster=None, stats=NodeStats()
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(requests.runtime.run)
        await requests.runtime.connect()
        await until(lambda: all(map(requests.session.links.is_connected, cluster.addresses)))
        yield requests
        nursery.cancel_scope.cancel()


def put(requests: StoreClient, key: bytes = b"b\0k") -> Put:
    return Put(key, b"v", b"", requests.write_id(), 0, Quorum(), requests.ring_digest)


def in_order(cluster, requests: StoreClient, key: bytes = b"b\0k"):
    """The nodes in the order in which this key's requests try them."""
    routing = requests.session.router.routing
    assert routing is not None
    return [cluster.by_address(a) for a in routing.order(routing.partition_of(key))]


async def test_a_request_goes_to_the_keys_first_primary(running_cluster):
    async with running_cluster(4) as cluster, connected(cluster) as requests:
        for number in range(20):
            key = b"b\0key %d" % number
            first = in_order(cluster, requests, key)[0]
            before = len(first.asked)
            assert await requests.ask(put(requests, key), timeout_s=PLENTY_S) == STORED
            assert len(first.asked) == before + 1
        assert len(cluster.asked) == 20


async def test_requests_for_a_strong_key_go_to_the_node_that_decides(running_cluster):
    async with running_cluster(4) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: STORED if isinstance(message, Put) else FETCHED)
        routing = requests.session.router.routing
        for number in range(20):
            key = b"strong/b\0key %d" % number
            first = cluster.by_address(next(routing.arbiters(routing.partition_of(key))))
            asked = [put(requests, key), Get(key, Quorum(), requests.ring_digest)]
            for message in asked:
                await requests.ask(message, timeout_s=PLENTY_S)
            assert first.asked[-2:] == asked, "no copies are compared"
        assert len(cluster.asked) == 40


async def test_one_address_is_enough_to_find_all_nodes(running_cluster):
    async with (
        running_cluster(4) as cluster,
        connected(cluster, to=cluster.addresses[:1]) as requests,
    ):
        assert requests.partitions == len(cluster.ring.owners)
        assert requests.ring_digest == cluster.ring.digest


async def test_a_node_that_is_still_connecting_does_not_count_as_failed(
    running_cluster,
):
    async with running_cluster(3) as cluster:
        first, second, given = sorted(cluster.addresses)
        requests = build_trio_requests(
            real_environment(), (given,), cluster=None, stats=NodeStats()
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(requests.runtime.run)
            await requests.runtime.connect()
            assert requests.session.links.is_new(first)
            await requests.ask(put(requests), timeout_s=PLENTY_S)
            await until(lambda: not requests.session.links.is_new(first))
            await requests.ask(put(requests), timeout_s=PLENTY_S)
            asked = [len(cluster.by_address(each).asked) for each in (first, second, given)]
            assert asked == [1, 0, 1]
            nursery.cancel_scope.cancel()


async def test_all_primaries_have_their_turn_when_a_bucket_is_dropped(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: ScanPage([], None))
        for partition in range(requests.partitions):
            scan = Scan(partition, b"b\0", b"", 5, Quorum(), 1, deletes=True)
            await requests.ask(scan, timeout_s=PLENTY_S)
            asked = [node for node in cluster.nodes if scan in node.asked]
            assert [node.address for node in asked] == [requests.coordinator_of(partition)]
        assert all(node.asked for node in cluster.nodes)


@pytest.mark.parametrize(
    "error",
    [
        QuorumNotMet("one of two", required=2, acked=("n1",)),
        StorageError("the disk"),
        DeadlineExceeded("late"),
        NodeUnavailable("the primary has gone"),
    ],
)
async def test_a_write_that_may_have_happened_is_repeated_as_the_same_write(
    running_cluster, error: DynamoError
):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, three = in_order(cluster, requests)
        one.script = two.script = lambda message: error
        message = put(requests)
        assert await requests.ask(message, timeout_s=PLENTY_S) == STORED
        assert one.asked == [message]
        assert [without_age(asked) for asked in (*two.asked, *three.asked)] == [
            msgspec.structs.replace(message, attempt=attempt) for attempt in (1, 2)
        ]
        assert 0 < two.asked[0].age_ms <= three.asked[0].age_ms < PLENTY_S * 1000


async def test_a_write_that_surely_failed_is_sent_again_as_a_first_attempt(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, _ = in_order(cluster, requests)
        one.script = lambda message: Overloaded("busy")
        message = put(requests)
        assert await requests.ask(message, timeout_s=PLENTY_S) == STORED
        assert two.asked == [message]


@pytest.mark.parametrize(
    "error",
    [
        InvalidRequest("w=9"),
        WrongState("exists"),
        TooManySiblings("101", count=101, limit=100),
        ProtocolError("what?"),
    ],
)
async def test_a_request_that_cannot_succeed_is_not_repeated(running_cluster, error):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: error)
        with pytest.raises(type(error)) as caught:
            await requests.ask(put(requests), timeout_s=PLENTY_S)
        assert caught.value.facts() == error.facts()
        assert len(cluster.asked) == 1


async def test_a_refusal_after_an_unknown_attempt_has_an_unknown_outcome(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, _ = in_order(cluster, requests)
        one.script = lambda message: DeadlineExceeded("late")
        two.script = lambda message: WrongState("the key exists already")
        with pytest.raises(WrongState) as caught:
            await requests.ask(put(requests), timeout_s=PLENTY_S)
        assert caught.value.outcome == "unknown", "the first one may have made it exist"


async def test_a_silent_node_leaves_time_to_ask_another(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, _ = in_order(cluster, requests)
        one.script = lambda message: None
        message = put(requests)
        assert await requests.ask(message, timeout_s=PLENTY_S) == STORED
        (repeated,) = two.asked
        assert without_age(repeated) == msgspec.structs.replace(message, attempt=1)
        assert repeated.age_ms >= 200, "since it was sent first"
        # It is asked last from now on.
        assert await requests.ask(put(requests), timeout_s=PLENTY_S) == STORED
        assert len(one.asked) == 1


async def test_a_large_value_is_sent_to_another_node_than_the_silent_one(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, _ = in_order(cluster, requests)
        one.script = lambda message: None
        message = msgspec.structs.replace(put(requests), value=bytes(LARGE_VALUE_BYTES))
        assert await requests.ask(message, timeout_s=PLENTY_S) == STORED
        assert [type(asked) for asked in one.asked] == [AskRoom]
        assert two.asked[-1] == message, "a first attempt: the silent node was sent no value"


async def test_a_lost_link_in_the_middle_of_a_write_is_a_second_attempt(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, _ = in_order(cluster, requests)

        def cut(message):
            one.links[-1].close(NodeUnavailable("cut by the test"))

        one.script = cut
        message = put(requests)
        assert await requests.ask(message, timeout_s=PLENTY_S) == STORED
        (repeated,) = two.asked
        assert without_age(repeated) == msgspec.structs.replace(message, attempt=1)


async def test_a_put_that_no_node_answers_has_an_unknown_outcome(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: None)
        with trio.fail_after(PLENTY_S), pytest.raises(DeadlineExceeded) as caught:
            await requests.ask(put(requests), timeout_s=0.5)
        assert caught.value.outcome == "unknown"
        waits = [frame.wait_ms for node in cluster.nodes for frame in node.frames]
        assert all(0 < wait_ms <= 500 for wait_ms in waits)


async def test_a_quorum_missed_until_the_deadline_is_the_final_error(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: QuorumNotMet("1 of 2", required=2, acked=("n1",)))
        with pytest.raises(QuorumNotMet) as caught:
            await requests.ask(put(requests), timeout_s=0.3)
        assert (caught.value.required, caught.value.acked) == (2, ("n1",))
        assert caught.value.outcome == "unknown"
        attempts = [message.attempt for message in cluster.asked if isinstance(message, Put)]
        assert sorted(attempts) == list(range(len(attempts)))
        assert len(attempts) > 3


async def test_a_request_outlasts_over_a_thousand_failed_rounds(running_cluster, monkeypatch):
    """The pause must stop doubling, because 2**1024 does not fit into a float."""
    monkeypatch.setattr("dynamo_py.client.transport.retries.PAUSE_S_MAX", 0.0)
    failures = (QuorumNotMet("1 of 2", required=2, acked=("n1",)) for _ in range(1100))
    async with running_cluster(1) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: next(failures, STORED))
        assert await requests.ask(put(requests), timeout_s=60) == STORED


@pytest.mark.parametrize("retry_after", [1000.0, 0.0, -5.0, float("inf")])
async def test_the_deadline_bounds_the_pause_that_a_node_asks_for(running_cluster, retry_after):
    async with running_cluster(2) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: Overloaded("busy", retry_after=retry_after))
        with trio.fail_after(PLENTY_S), pytest.raises(DynamoError) as caught:
            await requests.ask(put(requests), timeout_s=0.3)
        assert isinstance(caught.value, Overloaded | DeadlineExceeded)
        if retry_after > 1:
            assert caught.value.outcome == "not_applied"
        # Else the last attempt may have had too little time left to be answered at all.


async def test_with_all_nodes_gone_the_write_did_not_happen(running_cluster):
    async with running_cluster(2) as cluster, connected(cluster) as requests:
        for node in cluster.nodes:
            node.stop()
        await until(lambda: not any(map(requests.session.links.is_connected, cluster.addresses)))
        with pytest.raises(NodeUnavailable) as caught:
            await requests.ask(put(requests), timeout_s=0.3)
        assert caught.value.outcome == "not_applied"
        assert set(caught.value.reasons) == set(cluster.addresses), "each says why"


async def test_what_a_node_answers_is_told_rather_than_that_another_one_is_gone(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        cluster.answer_all(lambda message: NodeUnavailable("this node has just started"))
        for node in cluster.nodes[1:]:
            node.stop()
        await until(lambda: sum(map(requests.session.links.is_connected, cluster.addresses)) == 1)
        with pytest.raises(NodeUnavailable, match="has just started"):
            await requests.ask(put(requests), timeout_s=0.3)


async def test_a_request_without_time_ends_at_once(running_cluster):
    async with running_cluster(2) as cluster, connected(cluster) as requests:
        with pytest.raises(DeadlineExceeded) as caught:
            await requests.ask(put(requests), timeout_s=0)
        assert caught.value.outcome == "not_applied"
        assert cluster.asked == []


async def test_a_request_may_wait_for_ever(running_cluster):
    async with running_cluster(2) as cluster, connected(cluster) as requests:
        assert await requests.ask(put(requests), timeout_s=float("inf")) == STORED


async def test_a_client_with_a_stale_ring_fetches_the_new_one(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        assert requests.ring_digest == 1
        cluster.tell_ring(digest=2)
        fetches = sum(node.ring_fetches for node in cluster.nodes)
        await requests.ask(put(requests), timeout_s=PLENTY_S)
        with trio.fail_after(PLENTY_S):
            await cluster.wait(lambda: sum(node.ring_fetches for node in cluster.nodes) > fetches)
            await until(lambda: requests.ring_digest == 2)


async def test_an_impossible_ring_is_refused(running_cluster):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        cluster.ring = msgspec.structs.replace(cluster.ring, digest=3, owners=[0, 1, 2])
        fetches = sum(node.ring_fetches for node in cluster.nodes)
        await requests.ask(put(requests), timeout_s=PLENTY_S)
        with trio.fail_after(PLENTY_S):
            await cluster.wait(lambda: sum(n.ring_fetches for n in cluster.nodes) > fetches + 1)
        assert requests.ring_digest == 1
        assert await requests.ask(put(requests), timeout_s=PLENTY_S) == STORED


async def test_nodes_that_are_down_are_asked_last(running_cluster):
    async with running_cluster(3) as cluster:
        cluster.tell_ring(down=(cluster.nodes[0],))
        async with connected(cluster) as requests:
            for number in range(10):
                await requests.ask(put(requests, b"b\0%d" % number), timeout_s=PLENTY_S)
            assert cluster.nodes[0].asked == []


async def test_a_node_that_comes_back_is_asked_again(running_cluster):
    async with running_cluster(1) as cluster, connected(cluster) as requests:
        (node,) = cluster.nodes
        async with trio.open_nursery() as nursery:
            node.stop()
            await until(lambda: not requests.session.links.is_connected(node.address))
            await node.start(nursery, node.address)
            assert await requests.ask(put(requests), timeout_s=PLENTY_S) == STORED
            nursery.cancel_scope.cancel()


async def test_a_node_is_asked_first_again_once_the_ring_shows_it_up(running_cluster, monkeypatch):
    """Its return changes no digest: only whoever asks for the ring is told."""
    monkeypatch.setattr(on_trio, "REFRESH_DOWN_S", 0.01)
    async with running_cluster(3) as cluster:
        usually_first = cluster.by_address(min(cluster.addresses))
        cluster.tell_ring(down=(usually_first,))
        async with connected(cluster) as requests:
            first = [in_order(cluster, requests, b"b\0%d" % n)[0] for n in range(20)]
            assert usually_first not in first
            cluster.tell_ring()
            with trio.fail_after(PLENTY_S):
                await until(lambda: not requests.session.router.has_down)
            first = [in_order(cluster, requests, b"b\0%d" % n)[0] for n in range(20)]
            assert usually_first in first


@pytest.mark.parametrize(("factor", "expected_s"), [(1, [2, 4.25]), (10, [20, 42.5])])
async def test_a_larger_ring_is_fetched_less_often_while_a_node_is_down(
    autojump_clock, monkeypatch, factor, expected_s
):
    requests = build_trio_requests(real_environment(), ("127.0.0.1:1",), cluster=None)
    fetched_s = []

    async def fetch():
        fetched_s.append(trio.current_time())

    monkeypatch.setattr(requests.session, "fetch_ring", fetch)
    monkeypatch.setattr(Router, "has_down", True)
    requests.session.router.refresh_factor = factor
    with trio.move_on_after(5 * factor):
        await requests.runtime._refresh()
    assert fetched_s == expected_s


async def test_an_answer_of_another_kind_is_a_protocol_error(running_cluster):
    async with running_cluster(1) as cluster, connected(cluster) as requests:
        get = Get(b"b\0k", Quorum(), 1)
        with pytest.raises(ProtocolError, match="a Get was answered by a Stored") as caught:
            await ask_for(requests, get, timeout_s=PLENTY_S)
        assert caught.value.outcome == "unknown"


async def test_write_ids_are_sixteen_bytes_and_differ():
    requests = build_trio_requests(real_environment(), ("127.0.0.1:1",), cluster=None)
    ids = {requests.write_id() for _ in range(1000)}
    assert len(ids) == 1000
    assert {len(write_id) for write_id in ids} == {16}


# --- slow nodes ---------------------------------------------------------------------------------


def found_slow(requests: StoreClient, address: str, message) -> None:
    """Let requests like ``message`` have taken very long at ``address``."""
    measured, now = requests.session.router.measured(message), requests.monotonic()
    assert measured is not None
    measured.sent(address, now - 5 * SLOW_S)
    measured.end(address, now - 5 * SLOW_S, now, is_answered=True)


async def test_a_slow_node_is_passed_over_and_probed_with_an_extra_get(
    running_cluster, some_are_slow, monkeypatch
):
    monkeypatch.setattr(retries, "ATTEMPT_S_MIN", PLENTY_S)
    get = Get(b"b\0k", Quorum(), 1)
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, three = in_order(cluster, requests)
        cluster.answer_all(lambda message: Fetched(None, 0, ["n1"], False, 1))
        one.script = lambda message: None
        found_slow(requests, one.address, get)
        for _ in range(20):
            await requests.ask(get, timeout_s=PLENTY_S)
        await cluster.wait(lambda: bool(one.asked))
        assert one.asked == [get], "while that is not answered it is not tried again"
        assert two.asked == [get] * 20
        assert three.asked == []


async def test_a_slow_node_is_probed_with_a_put_that_is_due(running_cluster, some_are_slow):
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, two, _ = in_order(cluster, requests)
        first, second = put(requests), put(requests)
        found_slow(requests, one.address, first)
        assert await requests.ask(first, timeout_s=PLENTY_S) == STORED
        assert (one.asked, two.asked) == ([first], [])
        found_slow(requests, one.address, first)
        measured = requests.session.router.measured(first)
        assert measured is not None
        measured._peers[one.address].probe_s += PLENTY_S
        assert await requests.ask(second, timeout_s=PLENTY_S) == STORED
        assert (one.asked, two.asked) == ([first], [second])


async def test_a_node_that_stops_answering_is_passed_over_while_a_request_waits_for_it(
    running_cluster, some_are_slow, monkeypatch
):
    monkeypatch.setattr(retries, "ATTEMPT_S_MIN", PLENTY_S)
    monkeypatch.setattr(latencies_module, "SLOW_S", 0.01)
    get = Get(b"b\0k", Quorum(), 1)
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one = in_order(cluster, requests)[0]
        cluster.answer_all(lambda message: Fetched(None, 0, ["n1"], False, 1))
        one.script = lambda message: None
        measured = requests.session.router.measured(get)
        assert measured is not None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: requests.ask(get, timeout_s=PLENTY_S))
            await cluster.wait(lambda: bool(one.asked))
            await until(lambda: measured.is_suspect(one.address, requests.monotonic()))
            await requests.ask(get, timeout_s=PLENTY_S)
            nursery.cancel_scope.cancel()
        assert measured.in_flight(one.address) == 1, "it still owes an answer"
        await requests.ask(get, timeout_s=PLENTY_S)
        assert one.asked == [get]


@pytest.mark.slow
async def test_a_node_that_has_recovered_is_asked_first_again(running_cluster, some_are_slow):
    get = Get(b"b\0k", Quorum(), 1)
    async with running_cluster(3) as cluster, connected(cluster) as requests:
        one, _, _ = in_order(cluster, requests)
        cluster.answer_all(lambda message: Fetched(None, 0, ["n1"], False, 1))
        found_slow(requests, one.address, get)
        measured = requests.session.router.measured(get)
        assert measured is not None
        with trio.fail_after(PLENTY_S):
            while measured.slow(cluster.addresses, requests.monotonic()):
                await requests.ask(get, timeout_s=PLENTY_S)
                await until(lambda: not measured.in_flight(one.address))
        before = len(one.asked)
        await requests.ask(get, timeout_s=PLENTY_S)
        assert len(one.asked) == before + 1
