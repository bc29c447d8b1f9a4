"""Aggregates the nodes' reports of client requests into cluster-wide stats for display. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Literal, NamedTuple

from dynamo_py.wire.client.activity import HeldLock, KeyClient, KeyFigure, NodeActivity, SlowRequest

ROWS_MAX = 20
"""Maximum number of keys or slow requests in a returned list."""

Kind = Literal["gets", "puts", "commits"]


class ClientRates(NamedTuple):
    """The load of one user from one host on one bucket, on all nodes. See `ClientLoad`."""

    user: str
    host: str
    bucket: str
    gets_per_second: float
    puts_per_second: float
    commits_per_second: float
    scans_per_second: float
    rows_per_second: float
    tombstones_per_second: float
    in_flight: float
    """The average number of unanswered requests."""


def per_second(nodes: Iterable[NodeActivity], kind: Kind) -> float | None:
    """Return the total rate of one kind of request, or None if no node has measured yet."""
    rates = [
        sum(count for _, count in getattr(node, kind)) * 1000 / node.window_ms
        for node in nodes
        if node.window_ms
    ]
    return sum(rates) if rates else None


def percentile(latencies: Iterable[tuple[int, int]], percent: int) -> int | None:
    """Return the latency that ``percent`` of the requests did not exceed, or None without requests.

    ``latencies`` is a histogram: each pair holds a latency in microseconds, and the number of
    requests that took about that long.
    """
    ordered = sorted(latencies)
    rank = sum(count for _, count in ordered) * percent / 100
    cumulative = 0
    for latency_us, count in ordered:
        cumulative += count
        if cumulative >= rank:
            return latency_us
    return None


def latency_us(nodes: Iterable[NodeActivity], kind: Kind, percent: int) -> int | None:
    """Return a latency percentile, in microseconds, of one kind of request on these nodes."""
    return percentile([pair for node in nodes for pair in getattr(node, kind)], percent)


def past(nodes: Iterable[NodeActivity]) -> list[tuple[int, int]]:
    """Return the total gets and puts of these nodes for each past interval, oldest first."""
    # The histories differ in length, so align them at their newest interval.
    newest_first = zip_longest(*(reversed(node.past) for node in nodes), fillvalue=(0, 0))
    totals = []
    for interval in newest_first:
        gets, puts = zip(*interval, strict=True)
        totals.append((sum(gets), sum(puts)))
    return totals[::-1]


def busiest(nodes: Sequence[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the most requested keys, each with its requests per second summed over all nodes."""
    return _per_second(nodes, [node.hot for node in nodes])


def busiest_groups(nodes: Sequence[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the most requested key groups of sorted buckets, each with its requests per second."""
    return _per_second(nodes, [node.hot_groups for node in nodes])


def conflicts_per_second(nodes: Iterable[NodeActivity]) -> float | None:
    """Return the total rate of commits that conflict, or None if no node has measured yet."""
    rates = [node.conflicts * 1000 / node.window_ms for node in nodes if node.window_ms]
    return sum(rates) if rates else None


def conflict_keys(nodes: Sequence[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the keys on which the most commits conflict, each with its conflicts per second."""
    return _per_second(nodes, [node.conflict_keys for node in nodes])


def held_keys(nodes: Iterable[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the keys that transactions have held for longest, each with that time in seconds."""
    return [(key, age_ms / 1000) for key, age_ms in highest(node.held_keys for node in nodes)]


def with_transactions(nodes: Iterable[NodeActivity]) -> list[NodeActivity]:
    """Return the nodes that have recent commits, or have finished an abandoned transaction."""
    return [node for node in nodes if node.commits or node.swept]


def _per_second(
    nodes: Sequence[NodeActivity], counted: Iterable[Sequence[KeyFigure]]
) -> list[tuple[bytes, float]]:
    """Add up the nodes' counts of each key, and return the keys with the highest rates."""
    # Each node counts over its own recent window. Divide all counts by the longest window.
    window_ms = max((node.window_ms for node in nodes), default=0)
    window_s = window_ms / 1000 if window_ms else 1.0
    counts: dict[bytes, int] = {}
    for keys in counted:
        for key, count in keys:
            counts[key] = counts.get(key, 0) + count
    return [(key, count / window_s) for key, count in _highest(counts)]


def highest(lists: Iterable[Sequence[KeyFigure]]) -> list[tuple[bytes, int]]:
    """Merge the nodes' lists of keys, and return the keys that rank highest, for example by size.

    If several nodes report the same key, the highest number counts. A key that was not found has a
    size of 0, and is left out.
    """
    numbers: dict[bytes, int] = {}
    for keys in lists:
        for key, number in keys:
            numbers[key] = max(numbers.get(key, 0), number)
    return _highest(numbers)


def _highest(numbers: dict[bytes, int]) -> list[tuple[bytes, int]]:
    nonzero = [(key, number) for key, number in numbers.items() if number]
    return sorted(nonzero, key=lambda item: -item[1])[:ROWS_MAX]


def busiest_clients(nodes: Iterable[NodeActivity]) -> list[ClientRates]:
    """Return the clients with the most requests in flight."""
    rates: dict[tuple[str, str, str], list[list[float]]] = {}
    for node in nodes:
        if not node.window_ms:
            continue
        for load in node.clients:
            # These follow the order of the fields of `ClientRates`. The last becomes `in_flight`:
            # three seconds of request time per second mean three requests in flight on average.
            totals = (
                load.gets,
                load.puts,
                load.commits,
                load.scans,
                load.rows,
                load.tombstones,
                load.busy_ms / 1000,
            )
            node_rates = [total * 1000 / node.window_ms for total in totals]
            rates.setdefault((load.user, load.host, load.bucket), []).append(node_rates)
    clients = []
    for (user, host, bucket), by_node in rates.items():
        summed = [round(sum(column), 2) for column in zip(*by_node, strict=True)]
        clients.append(ClientRates(user, host, bucket, *summed))
    return sorted(clients, key=lambda client: -client.in_flight)[:ROWS_MAX]


def client_by_key(lists: Iterable[Sequence[KeyClient]]) -> dict[bytes, KeyClient]:
    """Merge the nodes' lists, and return the client with the highest count for each key."""
    reports = [report for clients in lists for report in clients]
    reports.sort(key=lambda report: report.figure)
    return {report.key: report for report in reports}  # The last report of a key wins.


def held_locks(nodes: Iterable[NodeActivity]) -> list[HeldLock]:
    """Return each held lock once, ordered by the longest wait and then by age."""
    locks = [lock for node in nodes for lock in node.locks]
    by_key: dict[bytes, HeldLock] = {}
    for lock in sorted(locks, key=lambda lock: (-lock.longest_wait_ms, -lock.age_ms)):
        # Several nodes may report one lock. Keep its first report, with the most waiters of any.
        first = by_key.get(lock.key, lock)
        by_key[lock.key] = first._replace(waiters=max(first.waiters, lock.waiters))
    return list(by_key.values())[:ROWS_MAX]


def largest_buckets(nodes: Iterable[NodeActivity]) -> list[tuple[str, int, float]]:
    """Return the largest buckets, each with its bytes on all nodes and their growth per second."""
    sizes: dict[str, int] = {}
    growth_rates: dict[str, float] = {}
    for node in nodes:
        for usage in node.buckets:
            name = usage.bucket
            period_ms = max(1000, usage.growth_ms)  # The node may only just have started.
            sizes[name] = sizes.get(name, 0) + usage.bytes
            growth_rates[name] = growth_rates.get(name, 0.0) + usage.growth_bytes * 1000 / period_ms
    largest = sorted(sizes, key=lambda name: -sizes[name])[:ROWS_MAX]
    return [(name, sizes[name], growth_rates[name]) for name in largest]


def latest_slow(nodes: Iterable[NodeActivity]) -> list[tuple[str, SlowRequest]]:
    """Return the most recent slow requests, newest first, each with its coordinator's name."""
    found = [(node.node, each) for node in nodes for each in node.slow]
    return sorted(found, key=lambda item: item[1].age_ms)[:ROWS_MAX]


def took_us(slow: SlowRequest) -> int:
    """Return the total duration of a slow request, in microseconds."""
    return sum(took for _, took in slow.stages)
