"""Readers that have caught up on one bucket share their sweeps."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

from dynamo_py import CursorExpired
from dynamo_py.client.changes.cursors import CursorCodec
from dynamo_py.client.changes.reader import decode_page
from dynamo_py.net.links import link
from dynamo_py.requests.feed import sharing
from dynamo_py.requests.feed.coordinator import FeedCoordinator, _PageReader
from dynamo_py.requests.feed.sharing import READS_MAX
from dynamo_py.runtime.lifetimes import background
from dynamo_py.server.clients.page_turns import TURNS_MAX
from dynamo_py.wire.client.changes import ChangePage, ExpireCursors, FollowChanges, ReadChanges
from dynamo_py.wire.codec import encode_body
from feeds import cursor_now, read_all
from simulated_feeds import roll_back_all, simulated


class Tab:
    def __init__(self, bucket, prefix=""):
        self.feed = bucket.changes("now", prefix)
        self.seen, self.stall_s, self.is_expired = [], 0, False
        self.scope = trio.CancelScope()

    async def run(self):
        with self.scope:
            try:
                async for change in self.feed:
                    self.seen.append((change.key, change.one()))
                    await trio.sleep(self.stall_s)
            except CursorExpired:
                self.is_expired = True


@asynccontextmanager
async def following(*tabs):
    async with background() as nursery:
        for tab in tabs:
            nursery.start_soon(tab.run)
            await trio.sleep(0.1)
        yield tabs


@pytest.fixture
def reads(monkeypatch):
    """The pages that the nodes have read."""
    found, read = [], FeedCoordinator.read

    def record(feed, asked, **options):
        found.append(asked)
        return read(feed, asked, **options)

    monkeypatch.setattr(FeedCoordinator, "read", record)
    return found


async def write(bucket, keys):
    for key in keys:
        await bucket.overwrite(key, 1)
        await trio.sleep(0.5)
    return [(key, 1) for key in keys]


@simulated()
async def test_many_stores_and_prefixes_share_one_read(sim, bucket, reads):
    prefixes = ["", "", "a", "ab", "b", "c"] * 2
    async with AsyncExitStack() as stack:
        stores = [await stack.enter_async_context(sim.client(f"t{n}")) for n in range(3)]
        buckets = [store.bucket("b", codec="json") for store in stores] * 4
        tabs = await stack.enter_async_context(following(*map(Tab, buckets, prefixes)))
        reads.clear()
        written = await write(bucket, ["a", "ab", "b", "d"])
        assert len(reads) <= 2 * len(written)  # A write may reach a replica after the first sweep.
    later = await write(bucket, ["abc"])
    for tab, prefix in zip(tabs, prefixes, strict=True):
        rest, _ = await read_all(bucket, tab.feed.cursor, prefix)
        assert set(tab.seen) == {each for each in written if each[0].startswith(prefix)}
        assert (later[0] in rest) == "abc".startswith(prefix)


@simulated(nodes=1)
async def test_a_slow_reader_holds_nobody_up_misses_nothing_and_joins_again(sim, bucket, reads):
    async with following(Tab(bucket), Tab(bucket)) as (fast, slow):
        slow.stall_s = 2
        written = await write(bucket, "abc")
        assert (fast.seen, slow.seen) == (written, written[:1])
        slow.stall_s = 0
        await trio.sleep(1)
        reads.clear()
        written += await write(bucket, "de")
        assert sorted(slow.seen) == fast.seen == written
        assert len(reads) == 2


@simulated()
async def test_cancelled_readers_fail_no_others_and_leave_nothing_behind(sim, bucket):
    async with following(Tab(bucket), Tab(bucket)) as (first, second):
        first.scope.cancel()
        assert await write(bucket, "ab") == second.seen
    await trio.sleep(12)
    for node in sim.nodes.values():
        shared = node.requests._change_readers.following
        assert (len(shared), shared._queues, shared._resuming) == (0, {}, {})


@simulated(nodes=1)
async def test_idle_readers_advance_their_cursors_together(sim, bucket, reads):
    async with following(*(Tab(bucket, str(n)) for n in range(30))) as tabs:
        before = {tab.feed.cursor for tab in tabs}
        reads.clear()
        await trio.sleep(20)
        assert before.isdisjoint(tab.feed.cursor for tab in tabs)
        assert len(reads) <= 15


@simulated()
async def test_a_burst_of_many_pages_arrives_completely(sim, bucket):
    values, prefixes = {f"{p}{n}": n for p in "ab" for n in range(30)}, ["", "", "a", "c"]
    async with following(*(Tab(bucket, prefix) for prefix in prefixes)) as tabs:
        await bucket.overwrite_many(values)
        await trio.sleep(2)
    for tab, prefix in zip(tabs, prefixes, strict=True):
        assert dict(tab.seen) == {key: n for key, n in values.items() if key.startswith(prefix)}


async def position_now(sim, bucket):
    cursors = CursorCodec(sim.store.low_level.requests.cluster_id, b"b\0")
    return cursors.decode(await cursor_now(bucket))


async def start_pause(sim):
    """Make a shared sweep, so that the next requests have to wait. Return its last position."""
    asked = FollowChanges(b"b\0first", await position_now(sim, sim.store.bucket("b")), 0)
    return (await sim.nodes[1].requests.ask(asked, timeout_s=5)).next


async def follow_together(sim, requests):
    """Return the pages of requests that wait for the same sweep, by prefix."""
    pages = {}

    async def follow(asked):
        pages[asked.prefix] = await sim.nodes[1].requests.ask(asked, timeout_s=5)

    async with trio.open_nursery() as nursery:
        for asked in requests:
            nursery.start_soon(follow, asked)
            await trio.sleep(0.0001)
    return pages


@pytest.mark.parametrize("bound", [None, "SPLIT_PAGES_MAX", "SPLIT_BYTES_MAX"])
@simulated(nodes=1)
async def test_prefixes_share_a_sweep_of_many_pages(sim, bucket, reads, monkeypatch, bound):
    if bound:
        monkeypatch.setattr(sharing, bound, 1)
    position, prefixes = await position_now(sim, bucket), [b"b\0u%d/" % n for n in range(3)]
    await bucket.overwrite_many({f"u{n}/{k}": 1 for n in range(12) for k in "abc"})
    await trio.sleep(1)
    await start_pause(sim)
    pages = await follow_together(sim, [FollowChanges(each, position, 0) for each in prefixes])
    assert any(asked.prefix in prefixes for asked in reads) == bool(bound)
    for prefix, page in pages.items():
        cursors = CursorCodec(sim.store.low_level.requests.cluster_id, prefix)
        changes, end = decode_page(page, cursors)
        keys, own = [each.key[2:].decode() for _, _, each in changes], prefix[2:].decode()
        for at, cursor in enumerate([*(each.cursor for _, _, each in changes), end], 1):
            rest, _ = await read_all(bucket, cursor, own)
            assert {*keys[:at], *dict(rest)} == {own + k for k in "abc"}


@simulated(nodes=1)
async def test_a_reader_that_has_kept_up_is_served_before_slow_readers(sim, bucket, reads):
    positions = [await position_now(sim, bucket) for _ in range(3 * READS_MAX)]
    positions.append(await start_pause(sim))
    await follow_together(sim, [FollowChanges(b"b\0", each, 0) for each in positions])
    assert positions[-1] in [asked.position for asked in reads[-len(positions) :]][:READS_MAX]


@simulated(nodes=1)
async def test_a_page_is_sent_once_to_all_readers_of_a_store(sim, bucket, monkeypatch):
    sent, encode = [], link.encode_body
    monkeypatch.setattr(link, "encode_body", lambda *args: sent.append(args[0]) or encode(*args))
    async with following(*(Tab(bucket) for _ in range(5))) as tabs:
        written = await write(bucket, "a")
    assert all(tab.seen == written for tab in tabs)
    assert sum(isinstance(each, ChangePage) and bool(each.offsets) for each in sent) == 1


@pytest.mark.parametrize("count", [3, 30])
@simulated(nodes=1)
async def test_a_page_keeps_its_limit_and_names_no_key_of_another_reader(sim, bucket, count):
    position, prefixes = await position_now(sim, bucket), [b"b\0secret", b"b\0other"]
    await bucket.overwrite_many({f"secret{n}": n for n in range(count)})
    await start_pause(sim)
    pages = await follow_together(sim, [FollowChanges(each, position, 0, 2) for each in prefixes])
    assert len(pages[b"b\0secret"].offsets) == 2
    assert "secret" not in repr(pages[b"b\0other"])


@simulated()
async def test_a_restore_expires_only_the_readers_of_its_prefix(sim, bucket):
    async with following(Tab(bucket, "a"), Tab(bucket, "b"), Tab(bucket)) as tabs:
        await sim.store.low_level.requests.ask(ExpireCursors(b"b\0a"), timeout_s=5)
        assert await write(bucket, "b") == tabs[1].seen
    assert [tab.is_expired for tab in tabs] == [True, False, True]


@simulated()
async def test_a_rollback_expires_all_readers_of_a_shared_sweep(sim, bucket):
    async with following(Tab(bucket, "a"), Tab(bucket)) as tabs:
        for host in sim.hosts:
            host.copy_disk()
        await trio.sleep(10)
        for tab in tabs:
            tab.stall_s = 60  # They notice no outage, and so return to a shared sweep.
        await write(bucket, "a")
        await roll_back_all(sim)
        await trio.sleep(55)
    assert all(tab.is_expired for tab in tabs)


@simulated()
async def test_readers_share_again_after_their_node_has_crashed(sim, bucket, reads):
    async with following(*(Tab(bucket) for _ in range(8))) as tabs:
        (k,) = (k for k, node in sim.nodes.items() if node.metrics()["change_readers_waiting"])
        sim.crash(k)
        written = await write(bucket, "ab")
        await trio.sleep(15)
        reads.clear()
        written += await write(bucket, "cd")
        assert len(reads) <= 5
    assert all(sorted(tab.seen) == written for tab in tabs)


@simulated()
async def test_each_reader_keeps_its_own_time_for_a_node_that_is_down(sim, bucket):
    cursors = CursorCodec(sim.store.low_level.requests.cluster_id, b"b\0")
    async with following(Tab(bucket)) as (early,):
        sim.crash(2)
        await trio.sleep(20)
        async with following(Tab(bucket)) as (late,):
            before = [cursors.decode(tab.feed.cursor).backlog for tab in (early, late)]
            assert await write(bucket, "abc") == early.seen == late.seen
    assert before[0] != before[1]
    assert [cursors.decode(tab.feed.cursor).backlog for tab in (early, late)] == before


@simulated(nodes=1)
async def test_a_reader_reads_by_itself_at_a_node_of_release_0_4(sim, bucket, monkeypatch):
    requests = sim.store.low_level.requests
    ask = requests.ask

    async def ask_older(message, *, timeout_s):
        encode_body(message, level=3)
        return await ask(message, timeout_s=timeout_s)

    monkeypatch.setattr(requests, "ask", ask_older)
    async with following(Tab(bucket)) as (tab,):
        assert await write(bucket, "ab") == tab.seen


@pytest.mark.parametrize("is_shared", [False, True])
@simulated(nodes=1)
async def test_other_tasks_run_between_reads_that_never_wait(sim, bucket, monkeypatch, is_shared):
    ask = partial(sim.nodes[1].requests.ask, timeout_s=5)
    positions = [(await ask(ReadChanges(b"b\0", skips_existing=True))).next for _ in range(40)]
    kind = partial(FollowChanges, wait_ms=0) if is_shared else ReadChanges
    read, started, bursts = _PageReader.read, [], []

    async def count_until_resumed(before):
        bursts.append(len(started) - before)

    def record(reader, *arguments):
        started.append(reader)
        nursery.start_soon(count_until_resumed, len(started))
        return read(reader, *arguments)

    monkeypatch.setattr(_PageReader, "read", record)
    async with trio.open_nursery() as nursery:
        for position in positions:
            nursery.start_soon(ask, kind(b"b\0", position))
    assert len(bursts) == len(positions)
    assert max(bursts) <= 1


@simulated()
async def test_separate_reads_wait_for_their_turn(sim, bucket, reads):
    async with trio.open_nursery() as nursery:
        for _ in range(2 * TURNS_MAX):
            nursery.start_soon(partial(sim.nodes[1].requests.ask, ReadChanges(b"b\0"), timeout_s=5))
        await trio.sleep(1e-6)
        assert len(reads) == TURNS_MAX


@pytest.mark.parametrize("is_removed", [False, True])
@simulated(nodes=1)
async def test_a_crash_in_a_forming_cluster_only_delays_readers(sim, bucket, is_removed):
    await bucket.overwrite("old", 1)
    async with following(Tab(bucket)) as (tab,):
        sim.add()
        sim.add()
        while len(sim.nodes[1].view.route(0).primaries) < 3:
            await sim.nodes[1].membership.changed.wait()
        sim.crash(3)
        await trio.sleep(1)
        written = await write(bucket, "ab")
        await trio.sleep(15)
        assert tab.seen == []
        if is_removed:
            await sim.store.admin.remove(sim.host(3).config.name, force=True)
        else:
            sim.restart(3)
        await trio.sleep(15)
        assert set(tab.seen) >= set(written)
