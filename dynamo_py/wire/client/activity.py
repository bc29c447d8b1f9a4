"""Activity: request latencies, errors, and the busiest keys, clients, locks and buckets."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Counter, Message, Request, message, part, request
from dynamo_py.wire.rights import ANY_USER, EVERYTHING, Rights

PAST_STEP_S = 5
PAST_STEPS_MAX = 120
"""Maximum number of intervals in `NodeActivity.past`. Together they cover ten minutes."""


class KeyFigure(NamedTuple):
    """A key together with a count or a size, as an entry of a list in `NodeActivity`."""

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    figure: Counter
    """The number by which the list is ranked, such as the key's requests in ``hot``, or the size of
    its value in ``large``."""


class ErrorCount(NamedTuple):
    """Stats for one kind of error that client requests have failed with since the node started."""

    kind: str
    """The name of the error, as in `Failure.kind`."""
    errors: Counter
    """The number of errors of this kind."""
    last: str
    """The message of the most recent error of this kind. It is empty unless the requesting user may
    read all keys."""
    age_ms: Counter
    """The time since the most recent error."""


class SlowRequest(NamedTuple):
    """A get or put that took more than 50 ms."""

    what: str
    """The operation: ``get`` or ``put``."""
    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    age_ms: Counter
    """The time since the request finished."""
    stages: list[tuple[str, Counter]]
    """The steps of the request. Each has a description and the microseconds since the previous
    step."""


class ClientLoad(NamedTuple):
    """The requests that one user has sent from one host for one bucket, during ``window_ms``.

    Only the node that a client contacts counts a request, so you can add up the nodes' figures.
    """

    user: str
    """The user's name. Empty for a client without a credential."""
    host: str
    """The client's address without its port, or ``local`` for an embedded store."""
    bucket: str
    """The bucket's name. Empty for scans that cover several buckets."""
    gets: Counter
    """The number of gets."""
    puts: Counter
    """The number of puts and deletes. A bulk write counts once for each key."""
    scans: Counter
    """The number of pages of scans, counts and index queries."""
    rows: Counter
    """The number of keys that were read for these pages, including ``tombstones``."""
    tombstones: Counter
    """The number of keys that these pages skipped because they are deleted or have expired."""
    busy_ms: Counter
    """The sum of the requests' durations, including ``queued_ms``. Divide it by ``window_ms`` to
    get the average number of requests in flight."""
    queued_ms: Counter
    """The total time for which pages of scans, counts and index queries waited in the node's
    queue."""
    background: Counter
    """The number of ``scans`` that ran as throttled background work, for example for a backup."""
    commits: Counter = 0
    """The number of attempts to commit a transaction that uses this bucket."""


class KeyClient(NamedTuple):
    """A key together with a client that has used it."""

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    user: str
    """The user's name, as in `ClientLoad`."""
    host: str
    """The client's address, as in `ClientLoad`."""
    figure: Counter
    """The number of the client's requests in `NodeActivity.hot_clients`, or the number of siblings
    in `NodeActivity.sibling_writers`. If several nodes report the same key, use the entry with the
    highest number."""


class HeldLock(NamedTuple):
    """A lock that a client holds. If several nodes report a lock, use the highest figures."""

    key: bytes
    """The routing key: the name of the bucket of locks, a NUL byte and the lock's name."""
    holder: str
    """The host name and process id of the holder."""
    age_ms: Counter
    """The time since the holder acquired the lock. Renewals do not reset it. It is a lower
    bound if this node has restarted or received the lock's partition since then."""
    waiters: Counter
    """The number of clients that are waiting for the lock."""
    longest_wait_ms: Counter
    """The time for which the first of these clients has waited."""


class BucketUsage(NamedTuple):
    """The approximate size of a bucket on one node, and its recent growth."""

    bucket: str
    """The bucket's name."""
    bytes: Counter
    """The size of the bucket's keys and records, including tombstones."""
    growth_bytes: int
    """The net change of that size during ``growth_ms``. It is negative if the bucket has shrunk.
    Partitions that the node receives or gives away do not count."""
    growth_ms: Counter
    """The length of the period that ``growth_bytes`` covers. It is the last ten minutes, or the
    time since the node started."""


@part(fields_before=(10, 10, 13, 13))
class NodeActivity(NamedTuple):
    """Stats about the client requests that one node coordinates."""

    node: str
    """The name of the node."""
    window_ms: Counter
    """The length of the period over which ``gets``, ``puts`` and ``hot`` were measured."""
    gets: list[tuple[Counter, Counter]]
    """A histogram of get latencies, as pairs of a latency in microseconds and the number of gets
    that took about that long. The latencies are rounded to steps that are about 20% apart."""
    puts: list[tuple[Counter, Counter]]
    """A histogram of put latencies, in the same format as ``gets``."""
    in_flight: Counter
    """The number of client requests that the node is currently processing."""
    errors: list[ErrorCount]
    """The errors since the node started, with one entry per kind."""
    hot: list[KeyFigure]
    """The keys with the most gets and puts, each with its number of requests."""
    large: list[KeyFigure]
    """The keys with the largest values that have passed through this node, each with the size of
    the value in bytes."""
    siblings: list[KeyFigure]
    """Keys for which this node stores several conflicting values (siblings), each with the number
    of values."""
    slow: list[SlowRequest]
    """The most recent slow requests, newest first."""
    past: list[tuple[Counter, Counter]] = []
    """The number of gets and the number of puts that completed in each 5-second interval of the
    last ten minutes, oldest first. The node counts these even when no client is watching."""
    hot_groups: list[KeyFigure] = []
    """The groups in sorted buckets with the most gets and puts. Each ``key`` consists of the bucket
    name, a NUL byte and the group name."""
    large_groups: list[KeyFigure] = []
    """The largest groups of sorted buckets on this node, each with its approximate number of
    keys."""
    clients: list[ClientLoad] = []
    """The busiest combinations of user, host and bucket, with the highest ``busy_ms`` first."""
    hot_clients: list[KeyClient] = []
    """For each key in ``hot``, the client that sent the most requests, with its number of
    requests."""
    sibling_writers: list[KeyClient] = []
    """For each of the keys with the most siblings, the last client whose write through this node
    left siblings, with the number of siblings after that write. The node records this even when no
    client is watching."""
    locks: list[HeldLock] = []
    """The held locks that this node coordinates, ordered by the longest wait and then by
    age."""
    buckets: list[BucketUsage] = []
    """The largest and the fastest-growing buckets on this node, largest first."""
    commits: list[tuple[Counter, Counter]] = []
    """A histogram of the latencies of `Commit` requests, including conflicts and errors, in the
    same format as ``gets``. Only the node that a client contacts counts a commit."""
    conflicts: Counter = 0
    """The number of ``commits`` that found a key changed, or held by another transaction."""
    conflict_keys: list[KeyFigure] = []
    """The keys that caused the most ``conflicts``, each with its number of conflicts."""
    held_keys: list[KeyFigure] = []
    """The keys on this node that unfinished transactions have locked for longest, each with the
    milliseconds since this node noticed that. If several nodes report a key, use the highest
    figure."""
    swept: Counter = 0
    """The number of abandoned transactions that this node has completed or rolled back since it
    started. Several nodes can count the same transaction."""


@message(103, since=1)
class Activity(Message, frozen=True):
    """The reply to `GetActivity`."""

    nodes: list[NodeActivity]
    """The stats of each node that replied."""
    silent: list[str]
    """The names of the members that did not reply."""


def _visible_activity(user: str, rights: Rights, asked: Message, answer: Activity) -> Activity:
    if EVERYTHING in rights.read:
        return answer
    nodes = [_with_own_clients(_with_readable_keys(node, rights), user) for node in answer.nodes]
    return replace(answer, nodes=nodes)


def _with_own_clients(node: NodeActivity, user: str) -> NodeActivity:
    """Return ``node`` without the names, addresses and load of other users."""
    return node._replace(
        clients=[each for each in node.clients if each.user == user],
        hot_clients=[each for each in node.hot_clients if each.user == user],
        sibling_writers=[each for each in node.sibling_writers if each.user == user],
    )


def _with_readable_keys(node: NodeActivity, rights: Rights) -> NodeActivity:
    """Return ``node`` without the keys and buckets that the user may not read.

    Error messages are removed too, because they can mention any key.
    """

    def readable[OfKey: (KeyFigure, KeyClient, HeldLock, SlowRequest)](
        keys: list[OfKey],
    ) -> list[OfKey]:
        return [each for each in keys if each.key.startswith(rights.read)]

    def may_read(bucket: str) -> bool:
        return (bucket.encode() + SEPARATOR).startswith(rights.read)

    return node._replace(
        errors=[each._replace(last="") for each in node.errors],
        hot=readable(node.hot),
        large=readable(node.large),
        siblings=readable(node.siblings),
        hot_groups=readable(node.hot_groups),
        large_groups=readable(node.large_groups),
        slow=readable(node.slow),
        clients=[each for each in node.clients if may_read(each.bucket)],
        hot_clients=readable(node.hot_clients),
        sibling_writers=readable(node.sibling_writers),
        locks=readable(node.locks),
        conflict_keys=readable(node.conflict_keys),
        held_keys=readable(node.held_keys),
        buckets=[each for each in node.buckets if may_read(each.bucket)],
    )


@request(102, changes_state=False, needs=ANY_USER, shows=_visible_activity, nodes_ask=True, since=1)
class GetActivity(Request[Activity], frozen=True):
    """Request the latencies, errors and busiest keys of client requests on all nodes.

    A node measures latencies and counts keys for 30 seconds after each such request, so the first
    reply has no such data. Send the request repeatedly to keep the measurement running. If the
    sender is another node, the reply covers only the receiving node.
    """
