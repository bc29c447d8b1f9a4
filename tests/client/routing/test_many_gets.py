"""The gets of `get_many` are sent together, and each of them still behaves like a single get."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import partial
from random import Random

import pytest
import trio

import dynamo_py
from builders import build_trio_requests
from dynamo_py.client.routing.many_gets import (
    GETS_IN_FLIGHT_MAX,
    GetWindow,
    KeyReply,
    ManyGets,
    WantedKey,
    get_separately,
)
from dynamo_py.client.routing.node_stats import NodeStats
from dynamo_py.client.transport import retries
from dynamo_py.client.transport.ordering import NodeOrder
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    WrongState,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.wire.client.cluster import Ring, RingNode
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum
from dynamo_py.wire.messages import Done, Message

PLENTY_S = 60.0
KEYS = [f"{number}" for number in range(100)]


def found_for(get: Get) -> Fetched:
    """Return a reply that names the key, in place of a node."""
    return Fetched(None, 0, [get.key.partition(b"\0")[2].decode()], False, 1)


class TimedKeys:
    """Keys whose gets take random times. Some gets fail first, and some of those fail finally."""

    ring_digest = 1
    in_parallel = staticmethod(in_parallel)

    def __init__(self, seed: int) -> None:
        random = Random(seed)
        failing_share = random.choice([0, 0.02, 0.5, 1])
        self._plans = {
            b"%d" % number: (
                random.choice([0, 1, 1, 2, 40]),
                random.choice([0, 1, 90]) if random.random() < failing_share else None,
            )
            for number in range(random.choice([0, 3, 64, 150]))
        }
        """For each key, the seconds of its first attempt, and of its retries if it has any."""
        self._started_s = trio.current_time()
        self.ended: list[tuple[str | bytes, float, type]] = []
        wanted = ((key, key) for key in self._plans)
        self.gets = ManyGets(wanted, Quorum(), lambda: PLENTY_S, self._take)

    def _take(self, replies: Sequence[KeyReply]) -> None:
        now_s = trio.current_time() - self._started_s
        self.ended += [(key, now_s, type(reply)) for key, reply in replies]

    async def _retry(self, key: bytes) -> Message:
        retries_s = self._plans[key][1]
        if retries_s:
            await trio.sleep(retries_s)
        if retries_s is not None and int(key) % 2:
            raise NodeUnavailable("gone")
        return Done()

    async def ask(self, message: Message, /, *, timeout_s: float) -> Message:
        assert isinstance(message, Get)
        await trio.sleep(self._plans[message.key][0])
        return await self._retry(message.key)

    def send(self, nursery: trio.Nursery, window: GetWindow, keys: Sequence[WantedKey]) -> None:
        def end(key: bytes) -> None:
            if self._plans[key][1] is None:
                window.on_reply(key, Done())
            else:
                window.split_off(key, partial(self._retry, key))

        async def end_later(key: bytes) -> None:
            await trio.sleep(self._plans[key][0])
            end(key)

        for _, key in keys:
            if self._plans[key][0]:
                nursery.start_soon(end_later, key)
            else:
                end(key)


@pytest.mark.parametrize("seed", range(20))
async def test_each_key_ends_at_the_same_time_as_with_a_task_for_each_slot(seed, autojump_clock):
    model = TimedKeys(seed)
    await get_separately(model, model.gets)
    keys = TimedKeys(seed)
    async with trio.open_nursery() as nursery:
        await GetWindow(keys.gets, partial(keys.send, nursery), AwaitedReply).run(in_parallel)
    assert sorted(keys.ended) == sorted(model.ended)


@pytest.mark.parametrize("seed", range(20))
async def test_each_get_goes_to_the_node_that_a_single_get_would_try_first(seed, autojump_clock):
    random, addresses = Random(seed), [f"127.0.0.1:{number}" for number in range(1, 6)]
    stats = NodeStats(random.randbytes(16))
    stats.gets.next_trial_s = PLENTY_S
    requests = build_trio_requests(real_environment(), tuple(addresses), cluster=None, stats=stats)
    nodes = [RingNode(bytes([n]) * 16, "", each, "", "up") for n, each in enumerate(addresses, 1)]
    requests.session.router.learn(
        Ring("dynamo", bytes(16), 3, 1, nodes, [n % 5 for n in range(16)])
    )
    failed, silent, busy = random.sample(addresses, 3)
    if random.random() < 0.5:
        requests.session.router.failed(failed, 1.0)
    if random.random() < 0.5:
        stats.gets.sent(silent, 0.0)
    if random.random() < 0.5:
        stats.gets.sent(busy, 1.0, 300)
    prefix = random.choice([b"b", b"sorted/b", b"strong/b"])
    gets = [(key, Get(b"%s\0%s" % (prefix, key.encode()), Quorum(), 1)) for key in KEYS]

    order = NodeOrder(requests.session)
    groups = order.by_first_address(gets, 1.0)

    assert {key: address for address, group in groups.items() for key, _ in group} == {
        key: order.order(get, requests.partition_of(get.key), stats.gets, 1.0)[0]
        for key, get in gets
    }


def test_each_key_has_its_own_retries_and_errors(run, cluster_elsewhere, monkeypatch):
    monkeypatch.setattr(retries, "PAUSE_S", 0.001)
    first_replies: dict[bytes, list] = {
        b"b\x001": [PermissionDenied("not this key")],
        b"b\x002": [Done()],
        b"b\x003": [DeadlineExceeded("late")],
        b"b\x0090": [Overloaded("busy")] * 4,
    }

    def script(get):
        replies = first_replies.get(get.key)
        return replies.pop() if replies else found_for(get)

    async def main(store) -> None:
        found = await store.bucket("b").get_many(iter([*KEYS, ""]), timeout=PLENTY_S)
        assert list(found) == [*KEYS, ""]
        errors = [type(found.pop(key)) for key in ("1", "2", "")]
        assert errors == [PermissionDenied, ProtocolError, InvalidRequest]
        assert all(each.replied == (key,) for key, each in found.items())
        refused = await store.bucket("b").get_many(["a", "b"], r=0)
        assert [type(each) for each in refused.values()] == [InvalidRequest] * 2
        late = await store.bucket("b").get_many(KEYS, timeout=0)
        assert [type(each) for each in late.values()] == [DeadlineExceeded] * len(KEYS)

    cluster_elsewhere.answer_all(script)
    run(main, *cluster_elsewhere.addresses)


@pytest.mark.parametrize("fault", ["silent", "disconnected"])
def test_the_gets_of_a_failed_node_go_to_other_nodes(fault, run, cluster_elsewhere, monkeypatch):
    monkeypatch.setattr(retries, "ATTEMPT_S_MIN", 0.1)
    monkeypatch.setattr(retries, "ATTEMPT_SHARE", 0.0)
    failed = []

    def script(node, get):
        failed[:] = failed or [node]
        if node is not failed[0]:
            return found_for(get)
        if fault == "disconnected":
            node.links[-1].close(NodeUnavailable("cut by the test"))
        return None

    async def main(store) -> None:
        found = await store.bucket("b").get_many(KEYS, timeout=PLENTY_S)
        assert [each.replied for each in found.values()] == [(key,) for key in KEYS]

    for node in cluster_elsewhere.nodes:
        node.script = partial(script, node)
    run(main, *cluster_elsewhere.addresses)


def test_a_strong_put_of_unknown_outcome_is_settled_before_its_key_is_read(run, cluster_elsewhere):
    def script(message):
        if isinstance(message, Get):
            return found_for(message)
        return Done() if message.value else ConditionFailed("not applied")

    async def main(store) -> None:
        bucket = store.bucket("strong/b")
        with pytest.raises(ProtocolError):
            await bucket.put("1", b"v", timeout=PLENTY_S)
        found = await bucket.get_many(["0", "1"], timeout=PLENTY_S)
        assert [each.replied for each in found.values()] == [("0",), ("1",)]

    asked: list[Message] = []
    cluster_elsewhere.answer_all(lambda message: asked.append(message) or script(message))
    run(main, *cluster_elsewhere.addresses)
    assert [type(each) for each in asked if each.key.endswith(b"1")] == [Put, Put, Get]


async def test_a_cancelled_call_leaves_no_get_counted_as_in_flight(running_cluster):
    stats, numbers = NodeStats(), itertools.count()
    async with running_cluster(1) as cluster, trio.open_nursery() as nursery:
        (node,) = cluster.nodes
        node.script = lambda get: found_for(get) if next(numbers) < 10 else None
        requests = build_trio_requests(
            real_environment(), cluster.addresses, cluster=None, stats=stats
        )
        nursery.start_soon(requests.runtime.run)
        await requests.runtime.connect()
        wanted = ((key, b"b\0" + key.encode()) for key in KEYS)
        async with trio.open_nursery() as call:
            call.start_soon(requests.get_each, ManyGets(wanted, Quorum(), lambda: PLENTY_S, len))
            await cluster.wait(lambda: len(node.asked) == 10 + GETS_IN_FLIGHT_MAX)
            call.cancel_scope.cancel()
        assert stats.gets.in_flight(node.address) >= GETS_IN_FLIGHT_MAX
        requests.session.links.keep([])
        assert stats.gets.in_flight(node.address) == 0
        nursery.cancel_scope.cancel()


async def test_an_embedded_node_reads_many_keys_together():
    async with dynamo_py.open_node(None, partitions=4) as node:
        for name in ("b", "strong/b"):
            bucket = node.store.bucket(name)
            await bucket.overwrite_many({key: key.encode() for key in KEYS[:3]})
            found = await bucket.get_many(KEYS)
            assert [each.one() for each in found.values()] == [b"0", b"1", b"2", *[None] * 97]
        refused = await node.store.bucket("b").get_many(KEYS[:2], r=0)
        assert [type(each) for each in refused.values()] == [InvalidRequest] * 2
    with pytest.raises(WrongState, match="closed"):
        await bucket.get_many(KEYS)
