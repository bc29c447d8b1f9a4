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
