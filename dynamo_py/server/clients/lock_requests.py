"""Adds fair queueing and lease ages to the puts that acquire locks.

A lock is an ordinary key in a strong bucket, and compare-and-set alone guarantees mutual exclusion.
This module only rejects some additional puts, and adds information to each rejection:

- If other clients have waited longer, an attempt to acquire the lock is rejected even if the lock
  is free. The node reads the key instead of writing it, so the client still learns the current
  holder.
- A rejection reports the age of the holder's last write. A new client can then take over from a
  dead holder without first watching the lock for a whole TTL.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable
from itertools import chain

from dynamo_py.errors import ConditionFailed, DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.server.clients.lock_queues import LockQueues
from dynamo_py.storage.replica.lease_ages import LeaseAges
from dynamo_py.wire.client.activity import HeldLock
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum, Stored
from dynamo_py.wire.locks import Claim, decode_claim
from dynamo_py.wire.messages import Message


class LockRequests:
    """Intercepts each put to a lock's key on its way to the coordinator, and also its reply."""

    def __init__(
        self,
        ages: LeaseAges,
        *,
        partition_of: Callable[[bytes], int],
        monotonic: Callable[[], float],
    ) -> None:
        self._ages = ages
        self._queues = LockQueues()
        self._partition_of = partition_of
        self._monotonic = monotonic

    def admit(self, put: Put, on_reply: OnReply) -> tuple[Get | Put, OnReply]:
        """Return the request to execute for ``put``, and the callback for its reply.

        The request is a `Get` instead if other clients have waited longer for the lock.
        """
        # A claim is the value that names a lock's holder. Other puts do not queue.
        claim = decode_claim(put.value)
        if claim is None:
            return put, on_reply
        ahead = self._waiters_ahead(put.key, claim)

        def answer(reply: Message | DynamoError) -> None:
            if isinstance(reply, Stored):
                self._queues.remove(put.key, claim.id)
            elif isinstance(reply, Fetched):  # The put was replaced by a get, so it has failed.
                reply = ConditionFailed(
                    "other clients have waited longer for this lock: try again",
                    record=b64encode(reply.record or b"").decode(),
                    now_ms=reply.now_ms,
                )
            if isinstance(reply, ConditionFailed):
                self._add_lock_details(put.key, reply, ahead)
            on_reply(reply)

        # A retry has to reach the coordinator, because its first attempt may have been applied.
        if ahead > 0 and put.attempt == 0:
            return Get(put.key, Quorum(), put.ring), answer
        return put, answer

    def held(self, is_coordinated: Callable[[bytes], bool], count: int) -> list[HeldLock]:
        """Return up to ``count`` held locks, ordered by the longest wait and then by age.

        A lock is included if it has waiters here, or if ``is_coordinated`` is true for its key.
        """
        waits = self._queues.waits(self._monotonic())
        found: list[HeldLock] = []
        # Each value of `waits` is a number of waiters and their longest wait.
        keys = sorted(waits, key=lambda key: -waits[key][1])
        oldest = (key for key in self._ages.held() if key not in waits and is_coordinated(key))
        for key in chain(keys, oldest):
            if holder := self._ages.holder(self._partition_of(key), key):
                name, age_s = holder
                waiters, wait_s = waits.get(key, (0, 0.0))
                found.append(HeldLock(key, name, int(age_s * 1000), waiters, int(wait_s * 1000)))
                if len(found) == count:
                    break
        return found

    def metrics(self) -> dict[str, float]:
        """Return the metrics about clients that wait for locks, by name."""
        waits = self._queues.waits(self._monotonic()).values()
        return {
            "lock_waiters": sum(waiters for waiters, _ in waits),
            "lock_longest_wait_seconds": round(max((wait_s for _, wait_s in waits), default=0), 3),
        }

    def _waiters_ahead(self, key: bytes, claim: Claim) -> int:
        if claim.waited_s is None:  # A renewal, or a client of release 0.3.
            return 0
        ahead = self._queues.poll(key, claim.id, waited_s=claim.waited_s, now_s=self._monotonic())
        # A client that tries only once learns its position, but keeps no place in the queue.
        if not claim.will_retry:
            self._queues.remove(key, claim.id)
        return ahead

    def _add_lock_details(self, key: bytes, error: ConditionFailed, ahead: int) -> None:
        # If this node forwarded the put, the error already holds the coordinator's values.
        age_s = self._ages.age_s(self._partition_of(key), key, b64decode(error.record))
        error.age_ms = max(error.age_ms, int(age_s * 1000))
        error.waiters_ahead = max(error.waiters_ahead, ahead)
