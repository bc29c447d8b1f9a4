"""Hosts of clients that lose packets, or that hold most of a node's connections."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.markup import lines
from dynamo_py.server.diagnosis.rules.links import congestion_remedy, is_lossy
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.symptoms import MAIN_SHARE
from dynamo_py.server.diagnosis.words import NAMED_MAX, client, listed, share

HOARDED_MIN = 32
"""A host with fewer connections to a node is no suspect if the node runs out of them."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield a finding if the replies to clients lose packets."""
    lossy = [
        (name, each)
        for name, vitals in found.vitals_of.items()
        if not _has_lossy_network(name, found)
        for each in vitals.client_hosts
        if is_lossy(each.packets, each.lost)
    ]
    if not lossy:
        return
    nodes = sorted({name for name, _ in lossy})
    hosts = sorted({each.host for _, each in lossy})
    clients = listed([client("", host) for host in hosts])
    culprit = f"network between {found.machines.listed(nodes)} and {clients}"
    if len(found.machines.hosting(nodes)) > 1:
        culprit = f"network of {clients}"
    facts = (
        f"{name} loses {share(each.lost, each.packets)} of its packets to {each.host}"
        for name, each in lossy[:NAMED_MAX]
    )
    evidence, remedy = lines(*facts), congestion_remedy(culprit)
    yield Finding(
        Code.LOSSY_CLIENT_LINK, Severity.WARNING, culprit, evidence, remedy, hosts=tuple(hosts)
    )


def _has_lossy_network(name: str, found: Situation) -> bool:
    """Return whether all links to other machines lose packets, which is another finding."""
    own = found.machines.of[name].names
    links = [each for each in found.vitals_of[name].links if each.peer not in own]
    return bool(links) and all(is_lossy(each.packets, each.lost) for each in links)


def hoarder(nodes: Iterable[str], found: Situation) -> tuple[str, int] | None:
    """Return the client that holds most of these nodes' connections, and their number, if any."""
    connections: Counter[str] = Counter()
    for name in nodes:
        for each in found.vitals_of[name].client_hosts if name in found.vitals_of else ():
            connections[each.host] += each.connections
    for host, count in connections.most_common(1):
        if host and count >= max(HOARDED_MIN, MAIN_SHARE * connections.total()):
            return client("", host), count
    return None
