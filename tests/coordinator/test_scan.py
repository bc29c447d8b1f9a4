"""Pages of keys by quorum: no key between two pages is missed, no tombstone is shown."""

from __future__ import annotations

import dataclasses
import gc
import math
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from builders import idle_phases
from dynamo_py.background.rate_control import RATE_MIN
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import Dot, Record, Sibling, encode_record, vector_of, with_fields
from dynamo_py.cluster.maps.buckets import NO_BUCKETS
from dynamo_py.config import CoordinatorConfig
from dynamo_py.errors import InvalidRequest, NodeUnavailable, QuorumNotMet
from dynamo_py.requests.coordinator.scan import (
    EMPTY_PAGES_MAX,
    LIMIT_MAX,
    PACED_ROWS_MIN,
    READ_AHEAD_ROWS,
    VOTE_S,
    ScanCoordinator,
)
from dynamo_py.wire.client.values import ALL, Quorum, Scan
from dynamo_py.wire.peer.replicas import GetPage, OtherPlacement, Page

DOT = Dot(1, 1, 1)
LIVE = encode_record(Record(vector_of([DOT]), (Sibling(DOT, b"", 0, bytes(16)),)))
DELETE = Dot(1, 1, 2)
DEAD = encode_record(Record(vector_of([DOT, DELETE]), (Sibling(DELETE, None, 1, b"d" * 16),)))
HEDGE_S = CoordinatorConfig().hedge_s
REFUSED = NodeUnavailable("no connection", outcome="not_applied")


async def scan(world, *, partition=0, start=b"", limit=10, r=0, timeout_s=5.0):
    message = Scan(partition, b"", start, limit, Quorum(r), 0)
    return await world.coordinator.carry_out(message, deadline=trio.current_time() + timeout_s)


def rows(world, keys, *, next_start=None):
    return Page([(k, world.record(b"", i)) for i, k in enumerate(keys)], next_start, [])


async def test_the_keys_of_all_pages_come_once_and_in_order(world, autojump_clock):
    world[0].page = rows(world, [b"a", b"c"])
    world[1].page = rows(world, [b"a", b"b"])
    world[2].error = REFUSED
    page = await scan(world)
    assert (page.keys, page.next_start) == ([b"a", b"b", b"c"], None)


@pytest.mark.slow
async def test_a_scan_leaves_no_reference_cycles(world, autojump_clock):
    """Pages are large, and a node's collector looks at each object once."""
    world[0].page = world[1].page = rows(world, [b"a"])
    await scan(world)
    await world.settle()
    gc.collect()
    gc.disable()
    try:
        await scan(world)
        await world.settle()
        assert gc.collect() == 0
    finally:
        gc.enable()


async def test_a_page_is_cut_at_the_first_end_so_that_no_key_between_is_missed(
    world, autojump_clock
):
    world[0].page = rows(world, [b"a", b"d"], next_start=b"d")
    world[1].page = rows(world, [b"a", b"b"], next_start=b"b")
    world[2].error = REFUSED
    page = await scan(world)
    assert (page.keys, page.next_start) == ([b"a", b"b"], b"b")


async def test_a_non_voting_copy_adds_keys_but_no_vote_to_a_scan(world, autojump_clock):
    world[0].page = msgspec.structs.replace(rows(world, [b"a"]), complete=False)
    world[1].page = rows(world, [b"a", b"b"])
    world[2].page = rows(world, [b"c"])
    world[2].delay_s = VOTE_S
    page = await scan(world)
    assert (page.keys, page.degraded) == ([b"a", b"b", b"c"], False)


async def test_a_copy_that_hints_wait_for_adds_no_vote_to_a_scan(world, autojump_clock):
    world.view = dataclasses.replace(world.view, hinted=frozenset({b"\2" * 16}))
    world[0].page = world[1].page = rows(world, [b"a"])
    world[2].page = rows(world, [b"a", b"b"])
    page = await scan(world)
    assert (page.keys, page.degraded) == ([b"a", b"b"], False)


async def test_a_silent_replica_does_not_hold_up_a_degraded_page(world, autojump_clock):
    world.view = dataclasses.replace(world.view, hinted=frozenset({b"\2" * 16}))
    world[0].page = world[1].page = world[2].page = rows(world, [b"a"])
    world[2].delay_s = 4.0
    began_s = trio.current_time()
    assert (await scan(world)).degraded
    assert trio.current_time() - began_s < 2 * VOTE_S


async def test_non_voting_copies_answer_a_scan_if_no_others_can_and_it_says_so(
    world, autojump_clock
):
    world[0].page = world[1].page = msgspec.structs.replace(rows(world, [b"a"]), complete=False)
    world[2].error = REFUSED
    page = await scan(world)
    assert (page.keys, page.degraded) == ([b"a"], True)


async def test_a_key_that_is_a_tombstone_after_merging_is_left_out(world, autojump_clock):
    dead = world.record(None, 1)
    world[0].page = Page([(b"a", dead)], None, [])
    world[1].page = Page([(b"a", dead), (b"b", world.record(b"", 2))], None, [])
    world[2].error = REFUSED
    assert (await scan(world)).keys == [b"b"]


async def test_a_scan_by_a_field_has_the_keys_whose_values_have_it(world, autojump_clock):
    def record(**fields):
        siblings = (with_fields(Sibling(DOT, b"", 0, bytes(16)), fields),)
        return encode_record(Record(vector_of([DOT]), siblings))

    rows = [(b"a", record(age=b"42")), (b"b", LIVE), (b"c", record(name=b"x"))]
    world[0].page = world[1].page = Page(rows, None, [])
    message = Scan(0, b"", b"", 10, Quorum(), 0, field="age")
    page = await world.coordinator.carry_out(message, deadline=trio.current_time() + 5)
    assert (page.keys, page.fields) == ([b"a"], [[b"42"]])


async def test_a_scan_waits_for_r_primaries(world, autojump_clock):
    world[1].is_silent = True
    world[2].delay_s = 0.3
    await scan(world)
    assert world.peers.now_s == pytest.approx(HEDGE_S + 0.3)


async def test_only_the_first_pages_wait_for_a_silent_replica(world, autojump_clock):
    world[1].is_silent = True
    for _ in range(20):
        await scan(world)
    assert world.peers.now_s < 2 * HEDGE_S


async def test_no_more_copies_are_asked_than_are_needed(world, autojump_clock):
    world[0].page = world[1].page = rows(world, [b"a"])
    await scan(world)
    assert [asked.node for asked in world.peers.of(GetPage)] == [1, 0], "this node's own last"


async def test_a_scan_asks_the_next_replica_at_once_when_one_fails(world, autojump_clock):
    world[0].page = world[2].page = rows(world, [b"a"])
    world[1].error = REFUSED
    assert (await scan(world)).keys == [b"a"]
    assert world.peers.now_s < HEDGE_S


async def test_a_page_is_bounded_whatever_is_asked_for(world, autojump_clock):
    world[0].page = world[1].page = rows(world, [b"a"])
    await scan(world, limit=1_000_000)
    assert {asked.message.limit for asked in world.peers.of(GetPage)} == {LIMIT_MAX}


async def test_a_scan_goes_on_behind_tombstones_with_larger_pages(world, autojump_clock):
    dead = Page([(b"a", DEAD), (b"b", DEAD)], b"b", [])
    world[0].page = world[1].page = dead
    page = await scan(world, limit=2)
    assert (page.keys, page.next_start) == ([], b"b")
    asked = [each.message.limit for each in world.peers.of(GetPage) if each.node == 1]
    assert asked == [2] + [READ_AHEAD_ROWS] * EMPTY_PAGES_MAX


async def test_a_scan_without_a_quorum_names_the_replicas_that_answered(world, autojump_clock):
    world[1].error = world[2].error = REFUSED
    with pytest.raises(QuorumNotMet) as caught:
        await scan(world)
    assert (caught.value.required, caught.value.acked) == (2, ("n0",))


async def test_a_scan_that_nobody_answers_ends_with_the_deadline(world, autojump_clock):
    world[1].is_silent = world[2].is_silent = True
    with pytest.raises(QuorumNotMet):
        await scan(world, r=ALL, timeout_s=2)
    assert world.peers.now_s == pytest.approx(2.0, abs=0.01)


async def test_a_request_by_an_old_placement_is_begun_again(world, autojump_clock):
    world[0].other_placements = [OtherPlacement([])]
    world[0].page = world[1].page = world[2].page = rows(world, [b"a"])
    assert (await scan(world)).keys == [b"a"]


async def test_a_scan_of_an_unknown_partition_is_refused(world, autojump_clock):
    with pytest.raises(InvalidRequest):
        await scan(world, partition=16)
    assert world.peers.of(GetPage) == []


class TwoReplicas:
    """Answers at once, from two sets of keys, in pages of two sizes."""

    def __init__(self, held: list[set[bytes]], limits: list[int], dead: set[bytes]) -> None:
        self.held = held
        self.dead = dead
        """Keys of which the second replica has a tombstone."""
        self.limits = limits
        self.route = lambda partition: SimpleNamespace(primaries=(0, 1), nearest_first=(0, 1))
        self.me, self.up = 0, {0, 1}
        self.placement = SimpleNamespace(digest=lambda partition: 1)
        self.ring = SimpleNamespace(partitions=1)
        self.buckets = NO_BUCKETS
        self.quorum_max = 0
        self.nodes_with_pending_hints = lambda prefix: frozenset()

    def ask(self, view, node, message, *, wait_s, on_reply):
        left = sorted(key for key in self.held[node] if key > message.start)
        cut = left[: self.limits[node]]
        next_start = cut[-1] if len(left) > len(cut) else None
        dead = self.dead if node else set()
        on_reply(Page([(key, DEAD if key in dead else LIVE) for key in cut], next_start, []))


@pytest.mark.slow
@given(
    held=st.lists(
        st.sets(st.text("abc", min_size=1, max_size=3).map(str.encode)), min_size=2, max_size=2
    ),
    limits=st.lists(st.integers(1, 4), min_size=2, max_size=2),
    limit=st.integers(1, 3),
    dead=st.sets(st.text("abc", min_size=1, max_size=3).map(str.encode)),
)
def test_however_pages_are_cut_every_live_key_of_any_replica_comes_once(held, limits, limit, dead):
    held[1] |= dead
    replicas = cast(Any, TwoReplicas(held, limits, dead))
    clock = cast(Any, SimpleNamespace(monotonic=lambda: 0.0, wall_ms=lambda: 0))
    scanner = ScanCoordinator(
        replicas, clock, hedge_s=0.05, get_all=None, pace=None, phases=idle_phases
    )

    async def main() -> list[bytes]:
        found: list[bytes] = []
        start: bytes | None = b""
        while start is not None:
            message = Scan(0, b"b\0", start, limit, Quorum(ALL), 0)
            page = await scanner.scan(replicas, message, deadline=1.0)
            assert len(page.keys) <= limit
            found += page.keys
            start = page.next_start
        return found

    assert trio.run(main) == sorted((held[0] | held[1]) - dead)


def paced(rate: float) -> Throttle:
    """Return a throttle that is either unlimited or at its minimum rate."""
    throttle = Throttle()
    throttle.set_budget(0)
    if rate < math.inf:
        throttle.record_latency(0.001)
    return throttle


@pytest.mark.parametrize("rate", [math.inf, RATE_MIN])
async def test_the_throttle_spaces_background_pages_and_shrinks_them(rate, autojump_clock):
    asked = []

    class Recording(TwoReplicas):
        def ask(self, view, node, message, *, wait_s, on_reply):
            asked.append((trio.current_time(), message.limit))
            super().ask(view, node, message, wait_s=wait_s, on_reply=on_reply)

    replicas = cast(Any, Recording([{b"a"}, {b"a"}], [1, 1], set()))
    clock = cast(Any, SimpleNamespace(monotonic=trio.current_time, wall_ms=lambda: 0))
    pace = paced(rate)
    scanner = ScanCoordinator(
        replicas, clock, hedge_s=0.05, get_all=None, pace=pace, phases=idle_phases
    )

    async def read_page() -> None:
        message = Scan(0, b"b\0", b"", LIMIT_MAX, Quorum(1), 0, patient=True)
        await scanner.scan(replicas, message, deadline=1.0)

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(read_page)
    rows = PACED_ROWS_MIN if rate == RATE_MIN else LIMIT_MAX
    assert asked == [(pytest.approx(number / rate), rows) for number in range(3)]


async def test_paced_scans_over_many_tombstones_reply_before_their_deadline(autojump_clock):
    dead = {b"%03d" % number for number in range(2 * EMPTY_PAGES_MAX)}
    replicas = cast(Any, TwoReplicas([dead, dead], [1, 1], dead))
    clock = cast(Any, SimpleNamespace(monotonic=trio.current_time, wall_ms=lambda: 0))
    pace = paced(RATE_MIN)
    scanner = ScanCoordinator(
        replicas, clock, hedge_s=0.05, get_all=None, pace=pace, phases=idle_phases
    )

    async def read_page() -> None:
        message = Scan(0, b"b\0", b"", LIMIT_MAX, Quorum(ALL), 0, patient=True)
        page = await scanner.scan(replicas, message, deadline=1.0)
        assert not page.keys
        assert page.next_start in dead
        assert trio.current_time() < 1.0

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(read_page)
