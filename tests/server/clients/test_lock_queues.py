"""The queues of waiters are ordered by waiting time, and bounded."""

from __future__ import annotations

from dynamo_py.server.clients.lock_queues import LockQueues


def test_a_waiter_that_has_waited_elsewhere_keeps_its_position():
    queues = LockQueues()
    assert queues.poll(b"job", "new", waited_s=0, now_s=100) == 0
    assert queues.poll(b"job", "old", waited_s=5, now_s=101) == 0
    assert queues.poll(b"job", "new", waited_s=1, now_s=101) == 1
    assert queues.poll(b"other", "new", waited_s=0, now_s=101) == 0


def test_full_queues_evict_the_longest_silent_waiter(monkeypatch):
    monkeypatch.setattr("dynamo_py.server.clients.lock_queues.WAITERS_MAX", 2)
    queues = LockQueues()
    positions = [queues.poll(b"job", name, waited_s=0, now_s=0) for name in "abcd"]
    assert positions == [0, 1, 1, 1]


def test_long_keys_count_once_for_each_lock_and_only_while_it_has_waiters(monkeypatch):
    monkeypatch.setattr("dynamo_py.server.clients.lock_queues.KEYS_BYTES_MAX", 2000)
    queues = LockQueues()
    first, second, third = (b"k" * 999 + end for end in (b"1", b"2", b"3"))
    for key in (first, second, third):
        assert [queues.poll(key, name, waited_s=0, now_s=0) for name in "abc"] == [0, 1, 2]
    assert queues.waits(1) == {second: (3, 1), third: (3, 1)}
    for name in "abc":
        queues.remove(third, name)
    queues.poll(first, "a", waited_s=1, now_s=1)
    assert queues.waits(1) == {second: (3, 1), first: (1, 1)}
