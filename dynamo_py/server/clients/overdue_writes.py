"""Rejects a write that was held up for so long that its client has retried it on another node.

A link rejects late requests, but has to tolerate clock drift, which adds up while the link is idle
(`dynamo_py.net.links.transit_delay`). A request is *overdue* if it is late unless the clocks have
drifted, or if it was delayed and its sender has closed the link. Rejecting all overdue writes would
fail healthy clients, and applying them would start their TTL again, or revive a purged key. So the
node asks the replicas whether they have the write.
"""

from __future__ import annotations

from dynamo_py.causality.attempts import LANE_KEPT_MS
from dynamo_py.errors import DeadlineExceeded, with_cause
from dynamo_py.net.links.link import TOO_LATE
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.multi_key.bulk_overwrite import has_write
from dynamo_py.server.clients.jobs import ClientJob
from dynamo_py.wire.client.backups import RestoreMany
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import (
    MAJORITY,
    VALUES_MAX,
    Fetched,
    Get,
    OverwriteMany,
    Put,
    Quorum,
)
from dynamo_py.wire.key_requests import is_repeatable
from dynamo_py.wire.messages import DECLARED, Message
from dynamo_py.wire.reasons.kinds import Cause


async def check_overdue(coordinator: Coordinator, job: ClientJob, forget_after_ms: int) -> None:
    """Raise `DeadlineExceeded` unless the replicas show that no retry has overtaken ``job``.

    A client that is still waiting then measures the clocks again, and retries.
    """
    message = job.message
    if writes := _writes_of(message):
        is_remembered = job.overdue_ms < min(forget_after_ms, LANE_KEPT_MS)
        is_safe = is_remembered and await _are_new(coordinator, job, writes)
    else:  # Replicas soon forget the ids of a restore, and an admin's change has none.
        is_admin_change = DECLARED[type(message)].delivery.is_probed
        is_safe = not (isinstance(message, RestoreMany) or is_admin_change)
    if not is_safe:
        raise with_cause(DeadlineExceeded(TOO_LATE, outcome="not_applied"), Cause.TOO_LATE)


async def _are_new(
    coordinator: Coordinator, job: ClientJob, writes: list[tuple[bytes, bytes]]
) -> bool:
    """Return whether a majority of each key's primaries has answered, and lacks its write."""
    gets = [Get(key, Quorum(MAJORITY, primaries=MAJORITY), 0, bare=True) for key, _ in writes]
    deadline = job.deadline - coordinator.left_s(job.deadline) / 2  # The write needs time too.
    found = await coordinator.get_all(gets, deadline=deadline)
    return all(
        isinstance(each, Fetched) and not has_write(each, write_id)
        for each, (_, write_id) in zip(found, writes, strict=True)
    )


def _writes_of(message: Message) -> list[tuple[bytes, bytes]]:
    """Return the key and the id of each write that a retry may have applied in its place."""
    writes = []
    if type(message) is Put and is_repeatable(message):
        writes = [(message.key, message.write_id)]
    elif isinstance(message, OverwriteMany):
        writes = [(each.key, each.write_id) for each in message.values[:VALUES_MAX]]
    # Consensus applies a strong write only once.
    return [write for write in writes if not is_strong(write[0])]
