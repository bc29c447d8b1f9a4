"""Threads that share a link get their own replies, deadlines and retries."""

from __future__ import annotations

import math
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

import pytest

from dynamo_py import sync
from dynamo_py.causality import Dot, Record, Sibling, encode_record
from dynamo_py.client.backends import blocking_links
from dynamo_py.client.backends.blocking_sockets import BlockingLink
from dynamo_py.client.backends.shared_links import SharedLink
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DeadlineExceeded, NodeUnavailable, WrongState
from dynamo_py.wire.client.values import Fetched, Put, Stored
from tests.helpers.interruptions import is_interrupted

PLENTY_S = 60.0
SWITCH_INTERVAL_S = sys.getswitchinterval()
"""The real interval. The `world` fixture replaces the function that reports it."""


def reply_to(message) -> Stored | Fetched:
    """Return a reply that names the key, in place of a node."""
    names = [message.key.partition(b"\0")[2].decode()]
    if isinstance(message, Put):
        return Stored(b"", names, [], False, 1, 1)
    return Fetched(None, 0, names, False, 1)


class World:
    """A client of one node, which never answers the first request for the key ``held``."""

    def __init__(self, node, store: sync.Store, threads: ThreadPoolExecutor) -> None:
        self.node, self.store, self.threads = node, store, threads
        self.bucket = store.bucket("b")
        self.held_link = None
        self._is_held = threading.Event()
        node.script = self.script

    def script(self, message):
        if message.key != b"b\0held" or self._is_held.is_set():
            return reply_to(message)
        self.held_link = self.node.links[-1]
        self._is_held.set()
        return None

    def hold(self):
        """Start a put in another thread, which then reads for all threads. Return its future."""
        future = self.threads.submit(self.bucket.put, "held", b"v", timeout=PLENTY_S)
        assert self._is_held.wait(PLENTY_S)
        return future

    def shares(self, value: bytes = b"v") -> bool:
        """Put a value from this thread, and return whether it went over the held link."""
        assert self.bucket.put("k", value, timeout=PLENTY_S).acked == ("k",)
        return self.node.links[-1] is self.held_link

    def in_thread(self, call, *arguments, **options):
        return self.threads.submit(call, *arguments, **options).result(PLENTY_S)


@pytest.fixture
def world(cluster_elsewhere, monkeypatch):
    monkeypatch.setattr(sys, "getswitchinterval", lambda: PLENTY_S)  # No link becomes congested.
    del cluster_elsewhere.nodes[1:]
    cluster_elsewhere.tell_ring()
    with ThreadPoolExecutor(8) as threads, sync.connect(*cluster_elsewhere.addresses) as store:
        yield World(cluster_elsewhere.nodes[0], store, threads)


def test_only_small_requests_outside_the_main_thread_share_a_link(world):
    held = world.hold()
    assert world.in_thread(world.shares)
    assert not world.in_thread(world.shares, bytes(blocking_links.SHARED_VALUE_BYTES_MAX + 1))
    assert not world.shares()
    world.store.close()
    with pytest.raises((NodeUnavailable, WrongState), match="closed"):
        held.result(PLENTY_S)


def test_a_large_reply_suspends_the_sharing(world, monkeypatch):
    monkeypatch.setattr(blocking_links, "UNSHARED_S", PLENTY_S)
    world.hold()
    record = Record(siblings=(Sibling(Dot(1, 1, 1), bytes(LARGE_VALUE_BYTES), 1, b"id"),))
    world.node.script = lambda get: Fetched(encode_record(record), 0, [], False, 1)
    assert len(world.in_thread(world.bucket.get, "k", timeout=PLENTY_S).one()) == LARGE_VALUE_BYTES
    world.node.script = reply_to
    assert not world.in_thread(world.shares)


def test_long_waits_for_the_lock_suspend_the_sharing(world, monkeypatch):
    world.hold()
    assert world.in_thread(world.shares)
    monkeypatch.setattr(sys, "getswitchinterval", lambda: 0.0)  # Any wait is now too long.
    assert world.in_thread(world.shares)
    assert not world.in_thread(world.shares)


def test_a_thread_keeps_its_own_deadline_while_another_thread_reads(world):
    held = world.hold()
    world.node.script = lambda message: None
    with pytest.raises(DeadlineExceeded):
        world.in_thread(world.bucket.put, "k", b"v", timeout=0.2)
    assert not held.done()
    world.node.script = reply_to
    assert world.in_thread(world.shares), "a late reply does not retire the link"


def test_the_other_threads_retry_if_the_reader_is_interrupted(world, monkeypatch):
    def interrupt(link, raw) -> None:
        if raw is not None:
            monkeypatch.undo()
            raise SystemExit

    monkeypatch.setattr(BlockingLink, "receive_raw", interrupt)
    held = world.hold()
    assert not world.in_thread(world.shares)
    with pytest.raises(SystemExit):
        held.result(PLENTY_S)
    first, second = world.node.asked[-2:]
    assert (second.write_id, second.attempt) == (first.write_id, 1)


@pytest.mark.slow
def test_each_thread_gets_its_own_replies_while_links_are_cut(world):
    random = Random(1)

    def script(message):
        if random.random() < 0.005:
            world.node.links[-1].close(NodeUnavailable("cut by the test"))
        return reply_to(message)

    def work(thread: int) -> None:
        for key in (f"{thread}/{number}" for number in range(30)):
            assert world.bucket.put(key, b"v", timeout=PLENTY_S).acked == (key,)
            assert world.bucket.get(key, timeout=PLENTY_S).replied == (key,)

    world.node.script = script
    sys.setswitchinterval(1e-5)  # Switch threads in the middle of their steps.
    try:
        list(world.threads.map(work, range(8)))
    finally:
        sys.setswitchinterval(SWITCH_INTERVAL_S)


def test_a_thread_retries_if_its_reply_is_lost_in_an_interrupted_thread(world, monkeypatch):
    def interrupt(shared, caller, reply) -> None:
        monkeypatch.undo()
        raise SystemExit

    monkeypatch.setattr(SharedLink, "_on_reply", interrupt)
    held = world.hold()
    assert world.in_thread(world.bucket.put, "k", b"v", timeout=math.inf).acked == ("k",)
    with pytest.raises(SystemExit):
        held.result(PLENTY_S)


def test_the_other_threads_retry_if_a_thread_is_interrupted_while_it_leaves(world, monkeypatch):
    def interrupt(link) -> None:
        if len(link._pending) == 1:  # The other put has its reply, so its thread is leaving.
            monkeypatch.undo()
            raise SystemExit
        flush(link)

    def script(message):
        monkeypatch.setattr(BlockingLink, "flush", interrupt)
        world.node.script = reply_to
        return reply_to(message)

    flush, held = BlockingLink.flush, world.hold()
    world.node.script = script
    with pytest.raises(SystemExit):
        world.in_thread(world.bucket.put, "k", b"v", timeout=PLENTY_S)
    assert held.result(PLENTY_S / 10).acked == ("held",)


@pytest.mark.parametrize("point", range(3))
def test_a_link_still_sends_after_an_interrupted_hand_over(world, monkeypatch, point):
    is_reading, may_answer, has_woken = (threading.Event() for _ in range(3))

    def script(message):
        world.node.script = world.script
        is_reading.set()
        may_answer.wait(PLENTY_S)
        return reply_to(message)

    def sleep(shared, caller, wait_s) -> None:
        may_answer.set()
        real_sleep(shared, caller, wait_s)
        has_woken.set()

    real_sleep, world.node.script = SharedLink._sleep, script
    monkeypatch.setattr(SharedLink, "_sleep", sleep)
    put = partial(world.bucket.put, "k", b"v", timeout=PLENTY_S / 6)
    reader = world.threads.submit(
        is_interrupted, put, point, within="._wake", called_by="SharedLink._hand_over"
    )
    assert is_reading.wait(PLENTY_S)
    world.hold()
    assert reader.result(PLENTY_S)
    assert has_woken.wait(PLENTY_S)
    assert world.in_thread(put).acked == ("k",)
    assert world.node.links[-1] is world.held_link


def test_threads_that_fail_together_raise_separate_exceptions(world, monkeypatch):
    def fail(link, raw) -> None:
        if raw is not None:
            link.close(WrongState("failed by the test"))

    monkeypatch.setattr(BlockingLink, "receive_raw", fail)
    held = world.hold()
    with pytest.raises(WrongState, match="by the test") as raised:
        world.in_thread(world.shares)
    assert isinstance(held.exception(PLENTY_S), WrongState)
    assert held.exception() is not raised.value
