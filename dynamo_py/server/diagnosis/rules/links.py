"""Links that are broken, lossy or slow, and regions that are behind.

Each node reports its own links. If several bad links have a node in common, that node's network is
the culprit. The bad links between two regions, or between the two sides of a network partition,
count as a single link. So do the bad links between two machines (see `_Ends`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from dynamo_py.server.diagnosis.condensing import is_large
from dynamo_py.server.diagnosis.contacts import QUOTED_MAX, RUNBOOK, Contacts
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, critical_if
from dynamo_py.server.diagnosis.markup import code, lines
from dynamo_py.server.diagnosis.rules import large_values
from dynamo_py.server.diagnosis.rules.instability import is_pausing
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import listed, share, span, with_runbook
from dynamo_py.wire.reasons.kinds import Cause

CONNECTING_MS = 5000
"""A node that has started more recently may not have its links yet."""
PROBED_MS = 20_000
"""A node that has paused more recently may have missed pings of the latest probe."""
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


class _Ends:
    """The ends of the bad links. Each is a node, or a machine for which one of its nodes stands.

    A machine is one end if several of its nodes have bad links to other machines. A node without
    any working link remains an end of its own if the rest of its machine has such links.
    """

    def __init__(self, faults: Collection[Pair], found: Situation) -> None:
        machines = found.machines
        remote = {n for a, b in faults if machines.of[a] is not machines.of[b] for n in (a, b)}
        connected = {name for pair in _working_links(faults, found) for name in pair}
        # A node of a large cluster may have tested no link within its machine, so one must be bad.
        inner = {n for a, b in faults if machines.of[a] is machines.of[b] for n in (a, b)}
        isolated = inner - connected
        self._end_of: dict[str, str] = {}
        self._labels: dict[str, str] = {}
        for machine in machines.shared:
            names = [node.name for node in machine.nodes if not found.is_down(node)]
            if connected.intersection(names):
                names = [name for name in names if name not in isolated]
            if len(remote.intersection(names)) > 1:
                self._end_of |= dict.fromkeys(names, names[0])
                self._labels[names[0]] = machine.label

    def of(self, names: Iterable[str]) -> Pair:
        """Return the sorted ends that these nodes belong to."""
        return tuple(sorted({self._end_of.get(name, name) for name in names}))

    def listed(self, names: Iterable[str]) -> str:
        """Format the ends that these nodes belong to, such as ``machine a and b-2``."""
        return listed([self._labels.get(end, end) for end in self.of(names)])


def _working_links(bad: Collection[Pair], found: Situation) -> Iterator[Pair]:
    """Yield the reported links that are not ``bad``, and whose two nodes have sent their vitals."""
    for name, vitals in found.vitals_of.items():
        for link in vitals.links:
            pair = tuple(sorted((name, link.peer)))
            if link.peer in found.vitals_of and pair not in bad:
                yield pair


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
        if found.share_a_region(*pair) or explained.isdisjoint(pair)
    }
    ends = _Ends(faults, found)
    if is_large(found.nodes):
        yield from _network_partitions(faults, ends, found)
    stranded = _without_majority(faults, found)
    # The bad links within a machine that is one end add nothing to the finding about that end.
    bad_links: dict[Pair, list[Pair]] = {}
    for pair in faults:
        if len(link := ends.of(pair)) > 1:
            bad_links.setdefault(link, []).append(pair)
    # Blame the culprit that explains the most faults, and repeat with the remaining faults.
    for _ in range(BLAMED_MAX):
        if not bad_links:
            break
        culprit, links = _likeliest_culprit(bad_links, ends, found)
        its_faults = {pair: faults[pair] for link in links for pair in bad_links.pop(link)}
        yield _finding(culprit, its_faults, stranded, found)


def _network_partitions(
    faults: dict[Pair, _Fault], ends: _Ends, found: Situation
) -> Iterator[Finding]:
    """Yield a finding for each region that has split, and remove its links from ``faults``.

    A large cluster tests only some links, so the sides are found by following the working links.
    """
    broken = _broken_local_links(faults, found)
    for (region,) in sorted({_regions_of(pair, found) for pair in broken}):
        members = {node.name for node in found.nodes if node.region == region}
        # A side is a group of nodes that can reach each other.
        *smaller, largest = _sides(members, broken, ends, found)
        # A single node that is cut off is left to `_likeliest_culprit`, which blames its network.
        apart = {name for side in smaller if len(side) > 1 for name in side}
        if cut := {pair: faults.pop(pair) for pair in sorted(broken) if apart.intersection(pair)}:
            culprit = f"network from {ends.listed(apart)} to the other nodes"
            if len(ends.of(apart)) == 1:
                culprit = f"network of {ends.listed(apart)}"
            stranded = members - largest if found.is_majority(largest, region) else members
            yield _finding(culprit, cut, stranded, found)


def _broken_local_links(faults: Mapping[Pair, _Fault], found: Situation) -> set[Pair]:
    return {
        pair
        for pair, fault in faults.items()
        if fault.code is Code.BROKEN_LINK and found.share_a_region(*pair)
    }


def _sides(members: set[str], broken: set[Pair], ends: _Ends, found: Situation) -> list[set[str]]:
    """Return the groups of ``members`` that working links connect, with the most machines last."""
    # Each node starts alone, and each working link merges two sides. Their nodes share one set.
    side_of = {name: {name} for name in members}
    within_ends = [(name, *ends.of([name])) for name in members]
    for name, peer in (*within_ends, *_working_links(broken, found)):
        if name in members and peer in members and side_of[name] is not side_of[peer]:
            small, large = sorted((side_of[name], side_of[peer]), key=len)
            large |= small
            side_of |= dict.fromkeys(small, large)
    # Remove the duplicates by identity, because sets cannot be hashed.
    sides = {id(side): side for side in side_of.values()}
    return sorted(sides.values(), key=lambda side: (found.count_units(side), len(side), min(side)))


def _without_majority(faults: Mapping[Pair, _Fault], found: Situation) -> set[str]:
    """Return the running nodes that reach no majority of their region."""
    cut_from: defaultdict[str, set[str]] = defaultdict(set)
    for name, peer in _broken_local_links(faults, found):
        cut_from[name].add(peer)
        cut_from[peer].add(name)
    stranded: set[str] = set()
    for region in {node.region for node in found.nodes}:
        running = {n.name for n in found.nodes if n.region == region and not found.is_down(n)}
        # If a running node has no broken link, only nodes that are down can cost it the majority,
        # and another rule reports those.
        for name in running:
            if cut_from[name] and not found.is_majority(running - cut_from[name], region):
                stranded.add(name)
    return stranded


def _regions_of(pair: Pair, found: Situation) -> Pair:
    return tuple(sorted({found.status_of[name].region for name in pair}))


def _faults(found: Situation) -> dict[Pair, _Fault]:
    """Return the worst fault of each link whose two nodes are running."""
    reports = found.vitals_of
    running = found.status_of.keys() - {node.name for node in found.down}
    running -= found.newcomers
    running -= found.rejected.keys()  # Their certificates are at fault, and not the network.
    running -= {name for name, each in reports.items() if each.uptime_ms < CONNECTING_MS}
    running -= {
        name
        for name, each in reports.items()
        if is_pausing(each.pauses) and each.pauses.age_ms < PROBED_MS
    }
    has_large_values = any(large_values.findings(found))
    seen: defaultdict[Pair, list[_Fault]] = defaultdict(list)
    for name in sorted(running & reports.keys()):
        for peer, fault in _faults_seen_by(name, found, has_large_values):
            if peer in running and peer != name:
                seen[tuple(sorted((name, peer)))].append(fault)
    return {pair: _worst(seen[pair]) for pair in sorted(seen)}


def _worst(faults: list[_Fault]) -> _Fault:
    """Return the worst of the faults that the two ends of a link report, with their evidence."""
    worst = min((each.code for each in faults), key=_WORST_FIRST.index)
    return _Fault(worst, ", and ".join(each.evidence for each in faults if each.code is worst))


def _faults_seen_by(
    name: str, found: Situation, has_large_values: bool
) -> Iterator[tuple[str, _Fault]]:
    """Yield each peer to which the node ``name`` reports a bad link, with the fault."""
    vitals = found.vitals_of[name]
    for peer in vitals.unreachable:
        yield peer, _Fault(Code.BROKEN_LINK, f"{name} cannot reach {peer}")
    for link in vitals.links:
        peer, round_trip_ms, packets, lost, _ = link
        if peer in vitals.unreachable:
            continue
        if is_lossy(packets, lost):
            evidence = f"{name} loses {share(lost, packets)} of its packets to {peer}"
            yield peer, _Fault(Code.LOSSY_LINK, evidence)
        # Links between regions are slow by nature, so only local links are judged by speed.
        elif peer in found.vitals_of and found.share_a_region(name, peer):
            # A round trip includes the waits for both event loops, which are no fault of the link.
            lag_ms = vitals.lag_ms + found.vitals_of[peer].lag_ms
            is_own_queue = has_large_values and large_values.is_queued(link)
            if round_trip_ms >= max(SLOW_MS, LAG_FACTOR * lag_ms) and not is_own_queue:
                evidence = f"a round trip from {name} to {peer} takes {round_trip_ms:,} ms"
                yield peer, _Fault(Code.SLOW_LINK, evidence)


def is_lossy(packets: int, lost: int) -> bool:
    """Return whether a link needs attention that has lost this many of its packets."""
    return lost >= max(LOST_MIN, LOST_SHARE_MIN * packets)


def _likeliest_culprit(
    faults: Collection[Pair], ends: _Ends, found: Situation
) -> tuple[str, list[Pair]]:
    """Return the culprit that explains the most faults, and the links of these faults.

    The *suspect* is the end with the most bad links, and its *peers* are at their other ends. The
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
        return f"link between {ends.listed(own[0])}", own

    # Several nodes have bad links to all of the suspect's peers, so the network has two sides.
    peers = {name for pair in own for name in pair} - {suspect}
    links_of_peers = [pair for pair in faults if peers.intersection(pair)]
    links_to_peers = Counter(name for pair in links_of_peers for name in pair if name not in peers)
    side = {name for name, count in links_to_peers.items() if count == suspect_count}
    if len(side) > 1:
        culprit = f"network from {ends.listed(side)} to {ends.listed(peers)}"
        return culprit, [pair for pair in faults if side.intersection(pair)]

    # Each peer has as many bad links as the suspect, so no single node stands out.
    if all(bad_links[peer] == suspect_count for peer in peers):
        names = sorted({name for pair in links_of_peers for name in pair})
        return f"network between {ends.listed(names)}", links_of_peers

    return f"network of {ends.listed([suspect])}", own


def _finding(
    culprit: str, faults: Mapping[Pair, _Fault], stranded: set[str], found: Situation
) -> Finding:
    """Return the finding that blames ``culprit`` for ``faults``.

    ``stranded`` are the nodes that reach no majority of their region.
    """
    codes = {each.code for each in faults.values()}
    # The finding is named after the worst kind of fault.
    worst = min(codes, key=_WORST_FIRST.index)
    facts = [each.evidence for each in faults.values()][:QUOTED_MAX]
    remedy = congestion_remedy(culprit)
    if worst is Code.BROKEN_LINK:
        contacts = Contacts(found, lambda *names: tuple(sorted(names)) in faults)
        facts = contacts.evidence() or facts
        remedy = with_runbook(contacts.remedy() or _path_test(culprit, contacts), RUNBOOK)
    if len(faults) > 1:
        facts.append(f"{len(faults)} links are affected")
    nodes = tuple(sorted({name for pair in faults for name in pair}))
    cut_off = sorted(stranded.intersection(nodes))
    # Two machines can hold most of a key's replicas.
    if is_outage := Code.BROKEN_LINK in codes and found.count_units(cut_off) > 1:
        subject = found.machines.subject(cut_off, "reaches", "reach")
        facts.append(f"{subject} no majority, so strong requests can fail")
    return Finding(worst, critical_if(is_outage), culprit, lines(*facts), remedy, nodes)


def _path_test(culprit: str, contacts: Contacts) -> str:
    if not contacts.all:  # Older nodes report no addresses.
        return f"check the firewalls of the {culprit}"
    if contacts.cause == Cause.NO_REPLY:  # Small packets have opened the connection.
        return f"test the MTU with {contacts.command('ping -M do -s 1472 {host}')}"
    return f"look for a firewall or a wrong address with {contacts.command('nc -vz {host} {port}')}"


def congestion_remedy(culprit: str) -> str:
    """Return the next step for a network that is slow or loses packets."""
    return f"look for congestion on the {culprit} with {code('mtr')}"


def _regions_behind(faults: Mapping[Pair, _Fault], found: Situation) -> Iterator[Finding]:
    """Yield the regions that lag behind the others' writes, with any bad link as evidence."""
    if any(found.is_half_down(region.name) for region in found.regions):
        return  # A region has lost its majority, which explains the lag in both directions.
    for region in found.regions:
        causes = [
            fault.evidence
            for pair, fault in faults.items()
            if not found.share_a_region(*pair) and region.name in _regions_of(pair, found)
        ]
        lag_s_max = BAD_LINK_LAG_S_MAX if causes else REGION_LAG_S_MAX
        if region.state == "active" and region.lag_seconds > lag_s_max:
            lag = span(region.lag_seconds)
            check = f"check the link to region {region.name}, which is {lag} behind"
            yield Finding(
                Code.REGION_BEHIND,
                Severity.WARNING,
                f"region {region.name}",
                lines(f"it may lack other regions' writes of the last {lag}", *causes[:1]),
                with_runbook(check, "A region is behind"),
                tuple(region.nodes),
            )
