"""Links that are broken, lossy or slow, and regions that are behind.

Each node reports its own links. If several bad links have a node in common, that node's network is
the culprit. The bad links between two regions, or between the two sides of a network partition,
count as a single link.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from dynamo_py.diagnosis.condensing import is_large
from dynamo_py.diagnosis.findings import Code, Finding, Severity, critical_if
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.diagnosis.words import NAMED_MAX, command, listed, share, span

CONNECTING_MS = 5000
"""A node that has started more recently may not have its links yet."""
LOST_MIN = 5
LOST_SHARE_MIN = 0.02
"""A link is lossy if it has lost at least `LOST_MIN` packets, and this share of them."""
SLOW_MS = 100
"""The round trip from which a link within a region is slow."""
LAG_FACTOR = 5
"""A link is slow only if a round trip takes this many times the lag of its nodes' event loops."""
REGION_LAG_S_MAX = 60.0
"""A region with a greater lag needs attention, as in the alert `DynamoRegionBehind`."""
BAD_LINK_LAG_S_MAX = 10.0
"""The same for a region whose link is bad. A saturated link loses packets too."""
BLAMED_MAX = 5
"""Maximum number of findings about links."""
_WORST_FIRST = (Code.LOSSY_LINK, Code.BROKEN_LINK, Code.SLOW_LINK)
"""Loss comes first, because a link that loses many packets may also fail to carry a ping."""

Pair = tuple[str, ...]
"""The sorted names of a link's two nodes, or of their regions."""


class _Fault(NamedTuple):
    code: Code
    evidence: str


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the network."""
    faults = _faults(found)
    behind = list(_regions_behind(faults, found))
    yield from behind
    # The finding about a region that is behind already cites a bad link to another region, so such
    # links get no findings of their own.
    explained = {name for each in behind for name in each.nodes}
    faults = {
        pair: fault
        for pair, fault in faults.items()
        if _is_local(pair, found) or explained.isdisjoint(pair)
    }
    if is_large(found.nodes):
        yield from _network_partitions(faults, found)
    stranded = _without_majority(faults, found)
    # Blame the culprit that explains the most faults, and repeat with the remaining faults.
    for _ in range(BLAMED_MAX):
        if not faults:
            break
        culprit, pairs = _likeliest_culprit(faults, found)
        its_faults = {pair: faults.pop(pair) for pair in pairs}
        yield _finding(culprit, its_faults, stranded)


def _network_partitions(faults: dict[Pair, _Fault], found: Situation) -> Iterator[Finding]:
    """Yield a finding for each region that has split, and remove its links from ``faults``.

    A large cluster tests only some links, so the sides are found by following the working links.
    """
    broken = _broken_local_links(faults, found)
    for (region,) in sorted({_regions_of(pair, found) for pair in broken}):
        members = {node.name for node in found.nodes if node.region == region}
        # A side is a group of nodes that can reach each other.
        *smaller, largest = _sides(members, broken, found)
        # A single node that is cut off is left to `_likeliest_culprit`, which blames its network.
        apart = {name for side in smaller if len(side) > 1 for name in side}
        if cut := {pair: faults.pop(pair) for pair in sorted(broken) if apart.intersection(pair)}:
            culprit = f"network from {listed(sorted(apart))} to the other nodes"
            has_majority = 2 * len(largest) > len(members)
            yield _finding(culprit, cut, stranded=set() if has_majority else members)


def _broken_local_links(faults: Mapping[Pair, _Fault], found: Situation) -> set[Pair]:
    return {
        pair
        for pair, fault in faults.items()
        if fault.code is Code.BROKEN_LINK and _is_local(pair, found)
    }


def _sides(members: set[str], broken: set[Pair], found: Situation) -> list[set[str]]:
    """Return the groups of ``members`` that working links connect, with the largest last."""
    # Each node starts alone, and each working link merges two sides. Their nodes share one set.
    side_of = {name: {name} for name in members}
    for name in members & found.vitals_of.keys():
        for peer in members.intersection(link.peer for link in found.vitals_of[name].links):
            is_working = peer in found.vitals_of and tuple(sorted((name, peer))) not in broken
            if is_working and side_of[name] is not side_of[peer]:
                small, large = sorted((side_of[name], side_of[peer]), key=len)
                large |= small
                side_of |= dict.fromkeys(small, large)
    # Remove the duplicates by identity, because sets cannot be hashed.
    sides = {id(side): side for side in side_of.values()}
    return sorted(sides.values(), key=lambda side: (len(side), min(side)))


def _without_majority(faults: Mapping[Pair, _Fault], found: Situation) -> set[str]:
    """Return the running nodes of the regions in which no node reaches a majority."""
    broken_links = Counter(name for pair in _broken_local_links(faults, found) for name in pair)
    stranded: set[str] = set()
    for region, members in Counter(node.region for node in found.nodes).items():
        running = [n.name for n in found.nodes if n.region == region and not found.is_down(n)]
        # If a running node has no broken link, only nodes that are down can cost it the majority,
        # and another rule reports those.
        are_all_affected = all(broken_links[name] for name in running)
        # The most nodes that any node reaches, including itself.
        most_reached = max((len(running) - broken_links[name] for name in running), default=0)
        if are_all_affected and 2 * most_reached <= members:
            stranded.update(running)
    return stranded


def _regions_of(pair: Pair, found: Situation) -> Pair:
    return tuple(sorted({found.status_of[name].region for name in pair}))


def _is_local(pair: Pair, found: Situation) -> bool:
    return len(_regions_of(pair, found)) == 1


def _faults(found: Situation) -> dict[Pair, _Fault]:
    """Return the worst fault of each link whose two nodes are running."""
    reports = found.vitals_of
    running = found.status_of.keys() - {node.name for node in found.down}
    running -= {name for name, each in reports.items() if each.uptime_ms < CONNECTING_MS}
    seen: defaultdict[Pair, list[_Fault]] = defaultdict(list)
    for name in sorted(running & reports.keys()):
        for peer, fault in _faults_seen_by(name, found):
            if peer in running and peer != name:
                seen[tuple(sorted((name, peer)))].append(fault)
    return {pair: _worst(seen[pair]) for pair in sorted(seen)}


def _worst(faults: list[_Fault]) -> _Fault:
    """Return the worst of the faults that the two ends of a link report, with their evidence."""
    code = min((each.code for each in faults), key=_WORST_FIRST.index)
    return _Fault(code, ", and ".join(each.evidence for each in faults if each.code is code))


def _faults_seen_by(name: str, found: Situation) -> Iterator[tuple[str, _Fault]]:
    """Yield each peer to which the node ``name`` reports a bad link, with the fault."""
    vitals = found.vitals_of[name]
    for peer in vitals.unreachable:
        yield peer, _Fault(Code.BROKEN_LINK, f"{name} cannot reach {peer}")
    for peer, round_trip_ms, packets, lost in vitals.links:
        if peer in vitals.unreachable:
            continue
        if lost >= max(LOST_MIN, LOST_SHARE_MIN * packets):
            evidence = f"{name} loses {share(lost, packets)} of its packets to {peer}"
            yield peer, _Fault(Code.LOSSY_LINK, evidence)
        # Links between regions are slow by nature, so only local links are judged by speed.
        elif peer in found.vitals_of and _is_local((name, peer), found):
            # A round trip includes the waits for both event loops, which are no fault of the link.
            lag_ms = vitals.lag_ms + found.vitals_of[peer].lag_ms
            if round_trip_ms >= max(SLOW_MS, LAG_FACTOR * lag_ms):
                evidence = f"a round trip from {name} to {peer} takes {round_trip_ms:,} ms"
                yield peer, _Fault(Code.SLOW_LINK, evidence)


def _likeliest_culprit(faults: Mapping[Pair, _Fault], found: Situation) -> tuple[str, list[Pair]]:
    """Return the culprit that explains the most faults, and the links of these faults.

    The *suspect* is the node with the most bad links, and its *peers* are at their other ends. The
    suspect's network is blamed, unless one of the explanations below fits better.
    """
    bad_links = Counter(name for pair in faults for name in pair)
    suspect, suspect_count = bad_links.most_common(1)[0]
    own = [pair for pair in faults if suspect in pair]

    # More links between two regions are bad than one node can explain.
    regions = _regions_of(own[0], found)
    between_regions = [pair for pair in faults if _regions_of(pair, found) == regions]
    if len(regions) > 1 and len(between_regions) > suspect_count:
        return f"link between regions {listed(regions)}", between_regions

    # No node has a second bad link.
    if suspect_count == 1:
        return f"link between {listed(own[0])}", own

    # Several nodes have bad links to all of the suspect's peers, so the network has two sides.
    peers = {name for pair in own for name in pair} - {suspect}
    links_of_peers = [pair for pair in faults if peers.intersection(pair)]
    links_to_peers = Counter(name for pair in links_of_peers for name in pair if name not in peers)
    side = {name for name, count in links_to_peers.items() if count == suspect_count}
    if len(side) > 1:
        culprit = f"network from {listed(sorted(side))} to {listed(sorted(peers))}"
        return culprit, [pair for pair in faults if side.intersection(pair)]

    # Each peer has as many bad links as the suspect, so no single node stands out.
    if all(bad_links[peer] == suspect_count for peer in peers):
        names = sorted({name for pair in links_of_peers for name in pair})
        return f"network between {listed(names)}", links_of_peers

    return f"network of {suspect}", own


def _finding(culprit: str, faults: Mapping[Pair, _Fault], stranded: set[str]) -> Finding:
    """Return the finding that blames ``culprit`` for ``faults``.

    ``stranded`` are the nodes of the regions in which no node reaches a majority.
    """
    codes = {each.code for each in faults.values()}
    # The finding is named after the worst kind of fault.
    code = min(codes, key=_WORST_FIRST.index)
    if code is Code.BROKEN_LINK:
        remedy = f"repair the {culprit}, and test the peer ports both ways with `nc -vz HOST PORT`"
    else:
        remedy = f"check the {culprit} for congestion and errors, with `mtr` and `ip -s link`"
    evidence = [each.evidence for each in faults.values()]
    if len(evidence) > NAMED_MAX:
        evidence[NAMED_MAX:] = [f"{len(evidence)} links are affected"]
    nodes = tuple(sorted({name for pair in faults for name in pair}))
    if is_outage := Code.BROKEN_LINK in codes and stranded.issuperset(nodes):
        evidence.append("no node reaches a majority")
    return Finding(code, critical_if(is_outage), culprit, "; ".join(evidence), remedy, nodes)


def _regions_behind(faults: Mapping[Pair, _Fault], found: Situation) -> Iterator[Finding]:
    """Yield the regions that lag behind the others' writes, with any bad link as evidence."""
    down = {node.name for node in found.down}
    for region in found.regions:
        if region.nodes and 2 * len(down.intersection(region.nodes)) >= len(region.nodes):
            return  # The region has lost its majority, which explains the lag in both directions.
    for region in found.regions:
        causes = [
            fault.evidence
            for pair, fault in faults.items()
            if not _is_local(pair, found) and region.name in _regions_of(pair, found)
        ]
        lag_s_max = BAD_LINK_LAG_S_MAX if causes else REGION_LAG_S_MAX
        if region.state == "active" and region.lag_seconds > lag_s_max:
            lag = span(region.lag_seconds)
            yield Finding(
                Code.REGION_BEHIND,
                Severity.WARNING,
                f"region {region.name}",
                "; ".join([f"it may lack other regions' writes of the last {lag}", *causes[:1]]),
                f"check the link to region {region.name}, which is {lag} behind;"
                f" {command('region', 'list')} shows its progress",
                tuple(region.nodes),
            )
