"""The `cluster ring` command, which shows the owner of each token."""

from __future__ import annotations

import string
from collections.abc import Iterator
from typing import TYPE_CHECKING

from dyn_cli.framework.command import command
from dyn_cli.framework.output import Answer, TextTable

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import Ring

SYMBOLS = string.ascii_uppercase + string.ascii_lowercase
TOKENS_PER_LINE = 32
NOT_A_MEMBER = "?"
"""The symbol for a token whose owner is no longer a member. Another node will take it over."""


@command("ring")
async def ring(store: Store, timeout_s: float) -> Answer:
    """Show which node owns each part of the ring.

    The ring is divided into equal parts, called tokens. Each token has one owner, which is shown as
    a letter. A key's replicas are stored on the owner of its token and on the next nodes along the
    ring.
    """
    found = await store.admin.ring(timeout=timeout_s)
    # `found.owners` has an index into `found.nodes` for each token, or -1 if its owner is unknown.
    nodes = [
        {
            "name": node.name,
            "id": node.node.hex(),
            "zone": node.zone,
            "state": node.state,
            "tokens": [token for token, owner in enumerate(found.owners) if owner == index],
        }
        for index, node in sorted(enumerate(found.nodes), key=lambda pair: pair[1].name)
    ]
    document = {
        "cluster": found.cluster,
        "region": found.region,
        "partitions": len(found.owners),
        "replicas": found.replicas,
        "nodes": nodes,
        "owners": [None if i < 0 else found.nodes[i].name for i in found.owners],
    }
    return Answer(document, _text(found))


def _text(found: Ring) -> Iterator[str | TextTable]:
    """Yield a table that gives each node a letter, and then the letter of each token's owner."""
    total = len(found.owners)
    # "main" is the default region, which is not worth naming.
    region = "" if found.region == "main" else f", region {found.region}"
    yield f"cluster {found.cluster}{region}: {total} tokens, each key on {found.replicas} nodes"
    by_name = sorted(enumerate(found.nodes), key=lambda pair: pair[1].name)
    # `found.owners` refers to nodes by their index. Letters are assigned in the order of names.
    symbols = {index: symbol for (index, _), symbol in zip(by_name, SYMBOLS, strict=False)}
    rows = []
    for index, node in by_name:
        count = found.owners.count(index)
        share = f"{count / total:.1%}"
        rows.append((symbols.get(index, ""), node.name, node.zone, node.state, count, share))
    yield TextTable(("", "name", "zone", "state", "tokens", "share"), rows)
    if len(found.nodes) > len(SYMBOLS):
        return  # There are more nodes than letters. --json still lists the owners.
    yield ""
    width = len(str(total - 1))
    for first in range(0, total, TOKENS_PER_LINE):
        owners = found.owners[first : first + TOKENS_PER_LINE]
        yield f"{first:>{width}}  {' '.join(symbols.get(i, NOT_A_MEMBER) for i in owners)}"
