"""The `top` command, which shows request rates, the busiest clients and keys, and slow requests.

Nodes name each key by its *routing key*: the bucket, a NUL byte and the key. A *group* is the set
of keys in a sorted bucket that share the text before their first slash.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.options import REQUEST_TIMEOUT_S, SECONDS, Settings
from dyn_cli.framework.output import (
    Answer,
    TextTable,
    is_terminal,
    shown,
    size,
    span,
    text_of,
    typed,
)
from dyn_cli.framework.terminal import poll_until, screen

if TYPE_CHECKING:
    from dynamo_py.client.activity import Kind
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.activity import (
        Activity,
        ErrorCount,
        KeyClient,
        NodeActivity,
        SlowRequest,
    )

MEASURED_S = 2.0
"""Default time for which nodes collect stats before they are shown. Nodes start collecting when
they are first asked."""
ROWS_MAX = 10
"""Maximum number of rows per table in text output."""


@command("top")
@click.option("--once", is_flag=True, help="Print once and exit, even on a terminal.")
@click.option(
    "--interval",
    "interval_s",
    type=SECONDS,
    default=MEASURED_S,
    help="Time between refreshes.",
)
@click.option("--all", "lists_all", is_flag=True, help="List every node of a large cluster.")
def top(settings: Settings, once: bool, interval_s: float, lists_all: bool) -> Answer | None:
    """Show request rates, and the busiest clients and keys.

    It also lists the clients' errors, large values, keys with siblings, busy or large groups, held
    locks, the largest buckets, and transactions with the keys that they hold or conflict on.

    On a terminal, the display refreshes at every --interval until you press Ctrl-C. Without a
    terminal, or with --json, the command measures for one interval and prints once. It shows only
    keys that you are allowed to read. Of more than 16 nodes, it lists the busiest and the slowest.

    \b
    Columns:
      half       median latency
      p99        99th percentile latency
      in flight  requests that are waiting for a response
      commits/s  attempts to commit a transaction, including conflicts
      swept      abandoned transactions that the node has finished
      scans/s    pages of scans, counts and finds
      rows/s     keys that these pages read, including tombstones
      longest    the stage of a slow request that took the most time
    """
    if once or settings.is_json or not is_terminal(sys.stdout):
        found = with_store_in_trio(
            settings,
            lambda store: _measured(store, interval_s),
            timeout_s=settings.timeout_s or interval_s + REQUEST_TIMEOUT_S,
        )
        return Answer(_document(found), _text(found, lists_all))
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to quit.
        with_store_in_trio(
            settings,
            lambda store: _follow(store, interval_s, lists_all),
            timeout_s=settings.timeout_s,
        )
    return None


async def _measured(store: Store, interval_s: float) -> Activity:
    """Return the activity of one interval. The first request makes the nodes start collecting."""
    import trio

    await store.admin.activity()
    await trio.sleep(interval_s)
    return await store.admin.activity()


async def _follow(store: Store, interval_s: float, lists_all: bool) -> None:
    """Redraw the screen with the current activity at every interval, until cancelled."""
    import trio

    with screen("measuring…") as draw:
        await store.admin.activity()  # This makes the nodes start collecting stats.
        await trio.sleep(interval_s)

        async def draw_again() -> bool:
            draw(text_of(_text(await store.admin.activity(), lists_all)))
            return False  # Never done, so `poll_until` keeps calling.

        await poll_until(draw_again, draw, poll_s=interval_s)


# --- JSON output ----------------------------------------------------------------------------------


def _document(found: Activity) -> dict[str, object]:
    """Return the activity as a JSON document. Unknown rates and latencies are null."""
    from dynamo_py.client.activity import busiest, busiest_groups, highest, latest_slow, took_us

    nodes = found.nodes
    return {
        "nodes": [_stats(node.node, [node]) for node in nodes],
        "errors": [
            {
                "node": node,
                "kind": each.kind,
                "errors": each.errors,
                "age_s": each.age_ms / 1000,
                "last": each.last,
            }
            for node, each in _latest_errors(nodes)
        ],
        "busiest": [
            _key_document(key) | {"per_second": round(rate, 2)} for key, rate in busiest(nodes)
        ],
        "largest": [
            _key_document(key) | {"bytes": size_bytes}
            for key, size_bytes in highest(node.large for node in nodes)
        ],
        "siblings": [
            _key_document(key) | {"values": count}
            for key, count in highest(node.siblings for node in nodes)
        ],
        "slow": [
            {
                "node": node,
                "what": request.what,
                **_key_document(request.key),
                "ms": took_us(request) / 1000,
                "age_s": request.age_ms / 1000,
                "stages": [
                    {"stage": stage, "ms": stage_us / 1000} for stage, stage_us in request.stages
                ],
            }
            for node, request in latest_slow(nodes)
        ],
        "busiest_groups": [
            _group(key) | {"per_second": round(rate, 2)} for key, rate in busiest_groups(nodes)
        ],
        "largest_groups": [
            _group(key) | {"keys": count}
            for key, count in highest(node.large_groups for node in nodes)
        ],
        **_sources_document(nodes),
        "transactions": _transactions_document(nodes),
        "silent": found.silent,
    }


def _latest_errors(nodes: Sequence[NodeActivity]) -> list[tuple[str, ErrorCount]]:
    """Return each node's errors by kind, the most recent first."""
    errors = ((node.node, each) for node in nodes for each in node.errors)
    return sorted(errors, key=lambda pair: pair[1].age_ms)


def _sources_document(nodes: Sequence[NodeActivity]) -> dict[str, object]:
    """Return the JSON fields about the sources of load: clients, locks and buckets."""
    from dynamo_py.client.activity import busiest_clients, held_locks, largest_buckets

    return {
        "clients": [each._asdict() for each in busiest_clients(nodes)],
        "key_clients": _clients_document(node.hot_clients for node in nodes),
        "sibling_writers": _clients_document(node.sibling_writers for node in nodes),
        "locks": [
            {
                "name": _key_document(each.key)["key"],
                "holder": each.holder,
                "age_s": each.age_ms / 1000,
                "waiters": each.waiters,
                "longest_wait_s": each.longest_wait_ms / 1000,
            }
            for each in held_locks(nodes)
        ],
        "buckets": [
            {"bucket": bucket, "bytes": size_bytes, "growth_bytes_per_second": round(rate, 2)}
            for bucket, size_bytes, rate in largest_buckets(nodes)
        ],
    }


def _transactions_document(nodes: Sequence[NodeActivity]) -> dict[str, object]:
    """Return the JSON fields about transactions.

    ``swept`` counts the abandoned transactions that a node has finished.
    """
    from dynamo_py.client.activity import (
        conflict_keys,
        conflicts_per_second,
        held_keys,
        with_transactions,
    )

    return {
        "nodes": [
            {
                "name": node.node,
                "commits": _rate_and_latencies([node], "commits"),
                "conflicts_per_second": _rounded(conflicts_per_second([node])),
                "swept": node.swept,
            }
            for node in with_transactions(nodes)
        ],
        "conflict_keys": [
            _key_document(key) | {"per_second": round(n, 2)} for key, n in conflict_keys(nodes)
        ],
        "held_keys": [_key_document(key) | {"age_s": age_s} for key, age_s in held_keys(nodes)],
    }


def _clients_document(lists: Iterable[Sequence[KeyClient]]) -> list[dict[str, object]]:
    from dynamo_py.client.activity import client_by_key

    return [
        _key_document(key) | {"user": each.user, "host": each.host}
        for key, each in sorted(client_by_key(lists).items())
    ]


def _stats(name: str, nodes: Sequence[NodeActivity]) -> dict[str, Any]:
    """Return the combined request stats of ``nodes``."""
    return {
        "name": name,
        "in_flight": sum(node.in_flight for node in nodes),
        "gets": _rate_and_latencies(nodes, "gets"),
        "puts": _rate_and_latencies(nodes, "puts"),
    }


def _rate_and_latencies(nodes: Sequence[NodeActivity], kind: Kind) -> dict[str, float | None]:
    from dynamo_py.client.activity import latency_us, per_second

    document = {"per_second": _rounded(per_second(nodes, kind))}
    for percent in (50, 99):
        latency = latency_us(nodes, kind, percent)
        document[f"p{percent}_ms"] = None if latency is None else latency / 1000
    return document


def _rounded(rate: float | None) -> float | None:
    return None if rate is None else round(rate, 2)


def _key_document(routing: bytes) -> dict[str, object]:
    bucket, _, key = routing.partition(b"\0")
    return {"bucket": shown(bucket), "key": shown(key)}


def _group(routing: bytes) -> dict[str, object]:
    bucket, _, group = routing.partition(b"\0")
    return {"bucket": shown(bucket), "group": shown(group)}


# --- text output ----------------------------------------------------------------------------------


def _requests(found: Activity, is_short: bool) -> Iterator[str | TextTable]:
    """Yield the table of request rates. With ``is_short``, it has only the busiest and slowest
    nodes, and one row for all nodes that did not answer."""
    from dynamo_py.server.diagnosis.words import listed

    nodes = found.nodes
    chosen = _extremes(nodes, "gets", "puts") if is_short else nodes
    rows = [_node_row(_stats(node.node, [node])) for node in chosen]
    if len(nodes) > 1:
        rows.append(_node_row(_stats("all", nodes)))
    silent = [listed(found.silent)] if is_short and found.silent else found.silent
    # The empty cells fill the six remaining columns.
    rows += [(name, "no answer", *[""] * 6) for name in silent]
    note = f" (the busiest and the slowest of {len(nodes):,} nodes; --all lists every node)"
    yield f"requests{note if is_short else ''}"
    yield TextTable(("node", "gets/s", "half", "p99", "puts/s", "half", "p99", "in flight"), rows)


def _extremes(nodes: Sequence[NodeActivity], *kinds: Kind) -> list[NodeActivity]:
    """Return the nodes with the most requests of these ``kinds``, and then the slowest others."""
    from dynamo_py.client.activity import latency_us, per_second

    ranked = sorted(nodes, key=lambda n: -sum(per_second([n], kind) or 0 for kind in kinds))
    busiest, others = ranked[: ROWS_MAX // 2], ranked[ROWS_MAX // 2 :]
    others.sort(key=lambda n: -max(latency_us([n], kind, 99) or 0 for kind in kinds))
    return [*busiest, *others][:ROWS_MAX]


def _text(found: Activity, lists_all: bool) -> Iterator[str | TextTable]:
    """Yield the request rates, and then each further table that has rows, with its title."""
    from dynamo_py.client.activity import busiest, busiest_groups, highest
    from dynamo_py.server.diagnosis.condensing import is_large

    nodes = found.nodes
    is_short = is_large([*nodes, *found.silent]) and not lists_all
    yield from _requests(found, is_short)
    large = ((key, size(count)) for key, count in highest(node.large for node in nodes))
    busy_groups = ((group, _rate(rate)) for group, rate in busiest_groups(nodes))
    group_sizes = highest(node.large_groups for node in nodes)
    large_groups = ((group, f"{keys:,}") for group, keys in group_sizes)
    hot = [(key, _rate(rate)) for key, rate in busiest(nodes)]
    hot_clients = [node.hot_clients for node in nodes]
    siblings = highest(node.siblings for node in nodes)
    writers = [node.sibling_writers for node in nodes]
    for title, table in (
        ("errors since each node's start", _errors(nodes)),
        *_transactions(nodes, is_short),
        ("busiest clients", _clients(nodes)),
        ("busiest keys", _keys_with_clients("requests/s", hot, hot_clients)),
        ("largest values", _keys("size", large)),
        ("busiest groups", _keys("requests/s", busy_groups, "group")),
        ("largest groups", _keys("keys", large_groups, "group")),
        ("keys with several values", _keys_with_clients("values", siblings, writers)),
        ("held locks", _locks(nodes)),
        ("largest buckets", _buckets(nodes)),
        ("slow requests", _slow_requests(nodes)),
    ):
        if table.rows:
            yield from ("", title, table)


def _transactions(nodes: Sequence[NodeActivity], is_short: bool) -> Iterator[tuple[str, TextTable]]:
    """Yield the titles and tables about transactions: commit rates, conflicts and held keys.

    A transaction *holds* the keys that it is committing. ``swept`` counts the abandoned
    transactions that a node has finished. ``is_short`` lists only the busiest and slowest nodes.
    """
    from dynamo_py.client.activity import (
        conflict_keys,
        conflicts_per_second,
        held_keys,
        with_transactions,
    )

    def row(name: str, some: Sequence[NodeActivity], swept: object) -> tuple[object, ...]:
        # The values are the rate, the median latency and the 99th percentile.
        rate, *latencies = _rate_and_latencies(some, "commits").values()
        conflicts = _rate(conflicts_per_second(some))
        return name, _rate(rate), *map(_latency, latencies), conflicts, swept

    active = with_transactions(nodes)
    chosen = _extremes(active, "commits") if is_short else active
    rows = [row(node.node, [node], node.swept) for node in chosen]
    if len(rows) > 1:
        rows.append(row("all", nodes, "-"))  # Several nodes can sweep the same transaction.
    columns = ("node", "commits/s", "half", "p99", "conflicts/s", "swept")
    yield "transactions", TextTable(columns, rows)
    conflicts = ((key, _rate(rate)) for key, rate in conflict_keys(nodes))
    yield "keys that cause conflicts", _keys("conflicts/s", conflicts)
    held = (
        (key, span(age_s) if age_s >= 1 else _latency(age_s * 1000))
        for key, age_s in held_keys(nodes)
    )
    yield "keys held by transactions", _keys("held for", held)


def _errors(nodes: Sequence[NodeActivity]) -> TextTable:
    rows = [
        (f"{each.errors:,}", span(each.age_ms / 1000), node, each.kind, each.last or "-")
        for node, each in _latest_errors(nodes)
    ]
    return TextTable(("errors", "ago", "node", "kind", "last message"), rows[:ROWS_MAX])


def _keys(unit: str, found: Iterable[tuple[bytes, object]], what: str = "key") -> TextTable:
    rows = [(figure, *_typed(key)) for key, figure in found]
    return TextTable((unit, "bucket", what), rows[:ROWS_MAX])


def _keys_with_clients(
    unit: str, found: Iterable[tuple[bytes, object]], lists: Iterable[Sequence[KeyClient]]
) -> TextTable:
    """Return a table of keys, each with a figure and the client that is responsible for it.

    ``found`` has each routing key with its figure, whose column is titled ``unit``. ``lists`` has
    each node's report of the clients of these keys.
    """
    from dynamo_py.client.activity import client_by_key

    names = {key: _client(each.user, each.host) for key, each in client_by_key(lists).items()}
    rows = [(figure, *_typed(key), names.get(key, "?")) for key, figure in found]
    return TextTable((unit, "bucket", "key", "client"), rows[:ROWS_MAX])


def _client(user: str, host: str) -> str:
    return typed((f"{user}@{host}" if user else host).encode())


def _clients(nodes: Sequence[NodeActivity]) -> TextTable:
    """Return a table of the busiest clients. "(all)" marks scans that cover several buckets."""
    from dynamo_py.client.activity import busiest_clients

    rows = [
        (_client(user, host), typed(bucket.encode()) if bucket else "(all)", *map(_rate, rates))
        for user, host, bucket, *rates in busiest_clients(nodes)
    ]
    figures = ("gets/s", "puts/s", "commits/s", "scans/s", "rows/s", "tombstones/s", "in flight")
    return TextTable(("client", "bucket", *figures), rows[:ROWS_MAX])


def _locks(nodes: Sequence[NodeActivity]) -> TextTable:
    """Return a table of the held locks. A lock's name is its key, without the bucket."""
    from dynamo_py.client.activity import held_locks

    rows = [
        (
            _typed(each.key)[1],
            typed(each.holder.encode()),
            span(each.age_ms / 1000),
            each.waiters,
            span(each.longest_wait_ms / 1000) if each.waiters else "-",
        )
        for each in held_locks(nodes)
    ]
    return TextTable(("lock", "holder", "held for", "waiters", "longest wait"), rows[:ROWS_MAX])


def _buckets(nodes: Sequence[NodeActivity]) -> TextTable:
    """Return a table of the largest buckets. Nodes report their growth in bytes per second."""
    from dynamo_py.client.activity import largest_buckets

    rows = [
        (size(total), ("-" if rate < 0 else "") + size(round(abs(rate) * 60)), typed(name.encode()))
        for name, total, rate in largest_buckets(nodes)
    ]
    return TextTable(("size", "growth/min", "bucket"), rows[:ROWS_MAX])


def _typed(routing: bytes) -> tuple[str, str]:
    """Split a routing key into its bucket and key, each quoted as it would be typed in a shell."""
    bucket, _, key = routing.partition(b"\0")
    return typed(bucket), typed(key)


def _node_row(stats: dict[str, Any]) -> tuple[object, ...]:
    row = [stats["name"]]
    for kind in ("gets", "puts"):
        rate, *latencies = stats[kind].values()
        row += [_rate(rate), *map(_latency, latencies)]
    return (*row, stats["in_flight"])


def _slow_requests(nodes: Sequence[NodeActivity]) -> TextTable:
    from dynamo_py.client.activity import latest_slow

    rows = [_slow_row(node, request) for node, request in latest_slow(nodes)]
    columns = ("took", "ago", "node", "request", "bucket", "key", "longest")
    return TextTable(columns, rows[:ROWS_MAX])


def _slow_row(node: str, request: SlowRequest) -> tuple[object, ...]:
    """Return the table row for a slow request, including the stage that took longest."""
    from dynamo_py.client.activity import took_us

    stage, stage_us = max(request.stages, key=lambda step: step[1], default=("", 0))
    longest = f"{stage}, {_latency(stage_us / 1000)}"
    took = _latency(took_us(request) / 1000)
    ago = span(request.age_ms / 1000)
    return (took, ago, node, request.what, *_typed(request.key), longest)


def _rate(per_second: float | None) -> str:
    if per_second is None:
        return "?"
    return f"{per_second:.1f}" if 0 < per_second < 10 else f"{per_second:.0f}"


def _latency(ms: float | None) -> str:
    if ms is None:
        return "-"
    return f"{ms:.1f} ms" if ms < 10 else f"{ms:.0f} ms"
