"""Requests that cause trouble: hot or contended keys, scans over tombstones, and noisy clients.

A heavy load is no fault. These rules look for load that is concentrated on one key or group, that
is wasted, or that one client causes at the expense of others.

Each node reports counts for a recent window of time. In ``hot``, ``conflict_keys`` and similar
lists, an entry is a key with its count, which is also called its ``figure``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import NamedTuple

from dynamo_py.config import SIBLINGS_WARNING
from dynamo_py.ring import group_of, is_sorted
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, warning_if
from dynamo_py.server.diagnosis.rules.data import GROUP_ADVICE
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import NAMED_MAX, bucket_name, client, share
from dynamo_py.storage.replica.conflicts import shown_key
from dynamo_py.wire.client.activity import ClientLoad, NodeActivity
from dynamo_py.wire.locks import LOCK_PREFIX, LOCKS

WINDOW_MS_MIN = 1000
"""A node that has measured for less than this time has no reliable rates."""
HOT_SHARE = 0.3
"""A key is hot if it gets this share of the requests of the nodes that serve it."""
NOTED_KEY_PER_S, HOT_KEY_PER_S = 50, 200
HOT_GROUP_SHARE, HOT_GROUP_PER_S = 0.5, 1000
"""A group is hot if it gets both this share of the requests and this rate."""
NOTED_CONFLICTS_PER_S, NOTED_CONFLICT_SHARE = 5, 0.1
CONFLICTS_PER_S, CONFLICT_SHARE = 20, 0.3
"""A key is contended if it causes conflicts at this rate, and in this share of the commits on the
nodes that report them."""
TOMBSTONES_MIN = 1000
TOMBSTONE_SHARE = 0.9
"""Scans are wasteful if they have skipped `TOMBSTONES_MIN` rows, and this share of all rows."""
NOISY_SHARE = 0.9
"""A noisy client causes this share of the requests in flight."""
NOISY_REQUESTS, NOISY_SCANS = 128, 16
"""A noisy client also has at least this many requests, or pages of scans, in flight."""


class _Attributed(NamedTuple):
    """A finding about requests, with the client that sends most of them."""

    finding: Finding
    sender: str
    """Empty if the client is not known."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the clients' requests."""
    nodes = [each for each in found.activity if each.window_ms >= WINDOW_MS_MIN]
    contended = {each.culprit: each for each in _contended_keys(nodes)}
    yield from contended.values()
    # The retries of transactions make a contended key hot, and a cache would not help.
    retried = {culprit for culprit, each in contended.items() if found.can_explain(each)}
    hot = [each for each in _hot_keys(nodes) if each.finding.culprit not in retried]
    specific = [*hot, *_tombstone_scans(nodes)]
    yield from (each.finding for each in specific)
    # A client is not also called noisy if a finding already says what it does wrong.
    explained = {each.sender for each in specific if found.can_explain(each.finding)}
    yield from (each for each in _noisy_client(nodes) if each.culprit not in explained)


def _rates[K: Hashable](
    nodes: Iterable[NodeActivity], counts: Callable[[NodeActivity], Iterable[tuple[K, int]]]
) -> dict[K, float]:
    """Add up the nodes' counts per second. The highest rate comes first."""
    rates: defaultdict[K, float] = defaultdict(float)
    for node in nodes:
        for name, count in counts(node):
            rates[name] += count * 1000 / node.window_ms
    return dict(sorted(rates.items(), key=lambda each: -each[1]))


def _highest[K: Hashable](rates: dict[K, float]) -> list[tuple[K, float]]:
    """Return the first `NAMED_MAX` entries of a result of `_rates`."""
    return list(rates.items())[:NAMED_MAX]


def _requests_per_s(nodes: Iterable[NodeActivity]) -> float:
    return sum(_rates(nodes, lambda node: [*node.gets, *node.puts]).values())


def _contended_keys(nodes: list[NodeActivity]) -> Iterator[Finding]:
    """Yield the keys on which a large share of the transactions' commits conflict."""
    for key, rate in _highest(_rates(nodes, lambda node: node.conflict_keys)):
        reporters = (node for node in nodes if key in dict(node.conflict_keys))
        total = sum(_rates(reporters, lambda node: node.commits).values())
        if rate >= max(NOTED_CONFLICTS_PER_S, NOTED_CONFLICT_SHARE * total):
            yield Finding(
                Code.CONTENDED_KEY,
                warning_if(rate >= max(CONFLICTS_PER_S, CONFLICT_SHARE * total)),
                f"key {shown_key(key)}",
                f"{rate:,.0f} commits a second conflict on it, which is"
                f" {share(round(rate), round(total))} of the commits on their nodes",
                f"run fewer concurrent transactions on {shown_key(key)}",
                bucket=bucket_name(key),
            )


def _hot_keys(nodes: list[NodeActivity]) -> Iterator[_Attributed]:
    """Yield the hot keys, and then the hot groups that none of these keys explains."""
    # Keys with many siblings and locks have their own findings.
    with_many_siblings = {
        key for node in nodes for key, n in node.siblings if n >= SIBLINGS_WARNING
    }
    # The keys or groups that already have a finding as a hot key.
    explained = set()
    for key, rate in _highest(_rates(nodes, lambda node: node.hot)):
        total = _requests_per_s(node for node in nodes if key in dict(node.hot))
        is_hot = rate >= max(NOTED_KEY_PER_S, HOT_SHARE * total)
        if not is_hot or key in with_many_siblings or key.startswith(LOCK_PREFIX):
            continue
        explained.add(group_of(key) if is_sorted(key) else key)
        senders = [each for node in nodes for each in node.hot_clients if each.key == key]
        main = max(senders, key=lambda each: each.figure, default=None)
        sender = client(main.user, main.host) if main else ""
        evidence = _concentration(rate, total)
        if sender:
            evidence += f", mostly from {sender}"
        remedy = f"cache {shown_key(key)} in its clients"
        severity = warning_if(rate >= HOT_KEY_PER_S)
        finding = Finding(Code.HOT_KEY, severity, f"key {shown_key(key)}", evidence, remedy)
        yield _Attributed(finding._replace(bucket=bucket_name(key)), sender)
    for group, rate in _highest(_rates(nodes, lambda node: node.hot_groups)):
        total = _requests_per_s(node for node in nodes if group in dict(node.hot_groups))
        if group not in explained and rate >= max(HOT_GROUP_PER_S, HOT_GROUP_SHARE * total):
            culprit, evidence = f"group {shown_key(group)}", _concentration(rate, total)
            remedy = f"spread the keys of {shown_key(group)} {GROUP_ADVICE}"
            finding = Finding(Code.HOT_GROUP, Severity.WARNING, culprit, evidence, remedy)
            yield _Attributed(finding._replace(bucket=bucket_name(group)), sender="")


def _concentration(rate: float, total: float) -> str:
    part = share(round(rate), round(total))
    return f"it gets {rate:,.0f} requests a second, which is {part} of the load on its nodes"


def _foreground(node: NodeActivity) -> list[ClientLoad]:
    """Leave out backups, which are throttled, and locks, whose requests mostly wait."""
    return [each for each in node.clients if not each.background and each.bucket != LOCKS]


def _tombstone_scans(nodes: list[NodeActivity]) -> Iterator[_Attributed]:
    """Yield the buckets whose scans mostly skip tombstones, each with its main client."""
    by_bucket: defaultdict[str, list[ClientLoad]] = defaultdict(list)
    for load in (each for node in nodes for each in _foreground(node) if each.bucket):
        by_bucket[load.bucket].append(load)
    for bucket, loads in sorted(by_bucket.items()):
        rows = sum(load.rows for load in loads)
        skipped = sum(load.tombstones for load in loads)
        if skipped >= max(TOMBSTONES_MIN, TOMBSTONE_SHARE * rows):
            main = max(loads, key=lambda each: each.tombstones)
            sender, culprit = client(main.user, main.host), f"bucket {bucket}"
            evidence = f"{skipped:,} of {rows:,} rows in recent scans were deleted or expired"
            remedy = f"make {sender} resume its scans of {bucket} after the last handled key"
            finding = Finding(Code.TOMBSTONE_SCANS, Severity.WARNING, culprit, evidence, remedy)
            yield _Attributed(finding._replace(bucket=bucket), sender)


def _noisy_client(nodes: list[NodeActivity]) -> Iterator[Finding]:
    """Judge the busiest client, which is the only one that can have `NOISY_SHARE` of the load."""

    def busy_times(node: NodeActivity) -> list[tuple[str, int]]:
        return [(client(load.user, load.host), load.busy_ms) for load in _foreground(node)]

    busy_ms = _rates(nodes, busy_times)
    if not busy_ms:
        return
    name = next(iter(busy_ms))  # The highest rate comes first.
    # `busy_ms` is the total duration of the requests per second. By Little's law, 1,000 ms per
    # second mean that one request is in flight on average.
    in_flight = busy_ms[name] / 1000
    loads = (load for node in nodes for load in _foreground(node))
    its_loads = [load for load in loads if client(load.user, load.host) == name]
    main = max(its_loads, key=lambda load: load.busy_ms)
    # The client is judged by its busiest entry. It counts as a scanner if its pages and the rows in
    # them outnumber its other requests.
    is_scanner = main.scans + main.rows > main.gets + main.puts + main.commits
    is_heavy = in_flight >= (NOISY_SCANS if is_scanner else NOISY_REQUESTS)
    if is_heavy and busy_ms[name] >= NOISY_SHARE * sum(busy_ms.values()):
        counts = {"gets": main.gets, "puts": main.puts, "commits": main.commits}
        kind = "scans" if is_scanner else max(counts, key=counts.__getitem__)
        where = f" in bucket {main.bucket}" if main.bucket else ""
        part = share(round(busy_ms[name]), round(sum(busy_ms.values())))
        yield Finding(
            Code.NOISY_CLIENT,
            warning_if(len(busy_ms) > 1),  # The only client slows no other client down.
            name,
            f"it has {in_flight:,.0f} requests in flight ({part} of all), mostly {kind}{where}",
            f"make {name} send fewer {kind} concurrently",
        )
