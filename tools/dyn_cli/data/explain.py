"""The `explain` command, which shows the nodes that hold a key and the state of each replica."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from dyn_cli.framework.command import command
from dyn_cli.framework.key_options import one_key
from dyn_cli.framework.output import Answer, TextTable, shown, typed

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import Explanation


@command("explain")
@one_key
async def explain(store: Store, timeout_s: float, key: bytes, bucket: str) -> Answer:
    """Show which nodes hold a key, and what each of them stores.

    \b
    Output:
      group      in a sorted bucket, the group of keys that are stored
                 together, with stats if it is large or busy
      primaries  the nodes that hold the key's replicas
      fallbacks  the nodes that take writes while primaries are down, in order
      decides    in a strong bucket, the primary that coordinates all writes
      undecided  nodes with a write that a majority may not have accepted
      holder     for a lock (--bucket strong/locks), the holder's host and pid
      held       shown while an unfinished transaction holds the key
      holds      record, tombstone (the key was deleted), hint or nothing
      votes      whether the replica is in sync and counts towards read quorums
      dots       the ids of the writes in the replica; replicas with the same
                 dots are equal
      hint for   the nodes that will receive the hints held by this node

    \b
    Example:
      dyn-cli explain alice
    """
    from msgspec.structs import asdict

    from dynamo_py.ring import group_of, is_sorted
    from dynamo_py.wire.keys import routing_key

    found = await store.admin.explain(bucket, key, timeout=timeout_s)
    document = {"bucket": bucket, "key": shown(key), **asdict(found)}
    document["holdings"] = list(map(asdict, found.holdings))
    group = None
    if is_sorted(routing := routing_key(bucket, key)):
        group = await _group(store, group_of(routing))
        document["group"] = group
    return Answer(document, _text(bucket, key, found, group))


async def _group(store: Store, group: bytes) -> dict[str, object]:
    """Return a group's name, plus its key count if it is large and its request rate if busy.

    ``group`` is the bucket, a NUL byte and the group's name. Nodes report only their largest and
    busiest groups, so either figure may be None.
    """
    from dynamo_py.client.activity import busiest_groups, highest

    nodes = (await store.admin.activity()).nodes
    rate = dict(busiest_groups(nodes)).get(group)
    return {
        "name": shown(group.partition(b"\0")[2]),
        "keys": dict(highest(node.large_groups for node in nodes)).get(group),
        "per_second": None if rate is None else round(rate, 2),
    }


def _text(
    bucket: str, key: bytes, found: Explanation, group: dict[str, object] | None
) -> Iterator[str | TextTable]:
    """Yield the output of `explain`. ``group`` is None unless the bucket is sorted."""
    yield f"key        {typed(key)} in bucket {bucket}"
    if group is not None:
        # The group's name is the part of the key before its first slash.
        facts = [typed(key.partition(b"/")[0])]
        if group["keys"]:
            facts.append(f"about {group['keys']:,} keys")
        if group["per_second"]:
            facts.append(f"{group['per_second']} requests/s")
        yield f"group      {', '.join(facts)}"
    yield f"position   {found.position:#018x}, partition {found.partition}"
    yield f"primaries  {', '.join(found.primaries)}"
    yield f"fallbacks  {', '.join(found.fallbacks) or 'none'}"
    # Only keys of strong buckets have a fixed coordinator.
    if found.coordinator:
        yield f"decides    {found.coordinator}"
        yield f"undecided  {', '.join(found.undecided) or 'nothing'}"
    if found.is_held:
        yield "held       by an unfinished transaction, so gets and puts wait"
    if found.holder:
        yield f"holder     {found.holder}"
    yield ""
    yield TextTable(
        ("node", "role", "state", "holds", "votes", "siblings", "dots", "hint for"),
        [
            (
                each.node,
                each.role,
                each.state,
                "tombstone" if each.tombstone else each.answer,
                "yes" if each.complete else "no",
                each.siblings,
                " ".join(each.dots),
                ", ".join(each.hinted_for),
            )
            for each in found.holdings
        ],
    )
    if found.slow:
        yield from ("", "the last slow request for this key:")
        yield from (f"  {each}" for each in found.slow)
