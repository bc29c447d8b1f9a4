"""Reads the change logs for a backup.

A backup records its position in the logs *before* it takes its cut. The next increment reads the
logs from that position, so it may save a key again, but cannot miss one.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from dynamo_py.backup.format import BackupError, LogPosition, Scope
from dynamo_py.backup.sending import MESSAGE_S, until_answered
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests, ask_for
from dynamo_py.client.timeouts import Patience
from dynamo_py.errors import CursorExpired, Damaged, DynamoError, ProtocolError, WrongState
from dynamo_py.wire.client.changes import Backlog, ChangePage, FeedPosition, ReadChanges
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.reasons.compat import is_unknown_message

POSITION_S_MAX = 3.0
"""Maximum time to wait for a position. Without one, the next increment copies all keys."""


async def read_page(
    requests: Requests, prefix: bytes, position: FeedPosition, cut: bytes, *, wait_s: float
) -> ChangePage:
    """Return the changes after ``position``, retrying for up to ``wait_s`` seconds.

    Raises `WrongState` with the names of the nodes whose release has no change log.
    """
    message = partial(ReadChanges, prefix, position, skips_existing=True, for_backup=True, cut=cut)

    async def ask() -> ChangePage:
        asked = message(ring=requests.ring_digest)
        return await ask_for(requests, asked, timeout_s=Patience(min(wait_s, MESSAGE_S)))

    try:
        return await until_answered(requests, ask, wait_s=wait_s)
    except ProtocolError as error:
        if not is_unknown_message(error, ReadChanges):
            raise
    # The node is too old to know `ReadChanges`, and cannot tell which other members are too. So
    # name all members that are up.
    ring = await ask_for(requests, GetRing(), timeout_s=TIMEOUT_S)
    names = ", ".join(sorted(node.name for node in ring.nodes if node.state != "down"))
    raise WrongState(f"incremental backups need release 0.4 on every node: upgrade {names}")


async def current_positions(
    requests: Requests, scope: Scope, *, wait_s: float, needs_logs: bool
) -> dict[str, LogPosition]:
    """Return `Manifest.positions` for the current time, or none if the logs are unavailable.

    With ``needs_logs``, raise an error that a retry cannot fix, such as a node of an older release.
    """
    read = partial(read_page, requests, cut=b"", wait_s=min(wait_s, POSITION_S_MAX))
    positions = {}
    try:
        replicas = await _replica_count(requests, wait_s=min(wait_s, POSITION_S_MAX))
        for bucket, prefix in scope.prefix_by_bucket.items():
            # Start a new feed that skips the existing keys, and read to the end of its first sweep,
            # at which `until` becomes 0.
            position = (await read(prefix, FeedPosition())).next
            while position.until:
                position = (await read(prefix, position)).next
            start = LogPosition(position.since, region=position.region, replicas=replicas)
            positions[bucket] = with_backlog(start, position.backlog)
    except Damaged:
        return {}  # The intact keys are still worth saving.
    except DynamoError as error:
        if needs_logs and not error.retryable:
            raise
        return {}
    return positions


async def _replica_count(requests: Requests, *, wait_s: float) -> int:
    ask = partial(ask_for, requests, GetRing(), timeout_s=Patience(min(wait_s, MESSAGE_S)))
    ring = await until_answered(requests, ask, wait_s=wait_s)
    return min(ring.replicas, len(set(ring.owners)))


def has_fewer_replicas(now: dict[str, LogPosition], before: dict[str, LogPosition]) -> bool:
    """Return whether the number of replicas has fallen between two values of `Manifest.positions`.

    A backup misses a write that only an unreachable node has. An increment finds it in another
    replica's log after a repair, but that replica may now be gone.
    """
    return any(now[each].replicas < before[each].replicas for each in now.keys() & before.keys())


def are_of_different_regions(one: dict[str, LogPosition], other: dict[str, LogPosition]) -> bool:
    """Return whether two values of `Manifest.positions` are known to be from different regions."""
    return len({position.region for position in (*one.values(), *other.values())}) > 1


async def check_resumable(
    requests: Requests, scope: Scope, positions: dict[str, LogPosition]
) -> None:
    """Raise `BackupError` if the nodes reject the positions of an unfinished backup.

    Another region may lack writes from before these positions, which no increment would add. A node
    recognizes the positions of another region even if it cannot read the logs.
    """
    # All positions come from the same region, so it is enough to try one of them.
    bucket, prefix = next(iter(scope.prefix_by_bucket.items()))
    if bucket not in positions:
        return
    try:
        position = feed_position(positions[bucket])
        await read_page(requests, prefix, position, b"", wait_s=POSITION_S_MAX)
    except CursorExpired as error:
        raise BackupError(
            "the unfinished backup here was started in another region, or before a rollback: name"
            " another folder"
        ) from error
    except DynamoError:
        pass  # A full backup does not need the logs.


def with_backlog(position: LogPosition, backlog: Backlog) -> LogPosition:
    """Move ``position`` back for each node whose log a sweep could not read."""
    nodes = dict(position.nodes)
    for node, since in backlog.nodes:
        nodes[node.hex()] = min(since, nodes.get(node.hex(), position.since))
    return replace(position, nodes=nodes)


def feed_position(position: LogPosition) -> FeedPosition:
    """Convert a position from a manifest to the form that nodes accept."""
    nodes = sorted((bytes.fromhex(node), since) for node, since in position.nodes.items())
    return FeedPosition(position.since, backlog=Backlog(tuple(nodes)), region=position.region)


def deferred_partitions(position: FeedPosition) -> set[int]:
    """Return the partitions that a finished sweep has skipped because they had no majority."""
    bitmaps = [int.from_bytes(each, "little") for _, each in position.backlog.partitions]
    return {at for bits in bitmaps for at in range(bits.bit_length()) if bits >> at & 1}
