"""Machines and nodes that do not answer, or whose certificate is rejected.

A `LostMajority` counts the partitions in which no majority of the replicas is both up and in sync.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dynamo_py.config import has_host_name
from dynamo_py.server.diagnosis.contacts import RUNBOOK, Contacts, compare_trust
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, critical_if
from dynamo_py.server.diagnosis.markup import code, command, lines, without_code
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import listed, share, span, with_runbook, without_majority
from dynamo_py.wire.client.cluster import LostMajority, NodeStatus
from dynamo_py.wire.reasons.kinds import Cause

BRIEF_OUTAGE_MS = 60_000
"""A node that has been down, or starting, for less than this time may just be restarting."""
_REJECTIONS = (Cause.CERTIFICATE_REFUSED, Cause.HANDSHAKE_FAILED, Cause.WRONG_NODE)
"""The causes that show that a process answers at a node's address."""
_HANGS = "a frozen process or a hung disk (state D)"


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the members that the other members cannot use."""
    yield from _rejected_certificates(found)
    for region in dict.fromkeys(node.region for node in (*found.local, *found.nodes)):
        for down in _by_remedy([node for node in found.stopped if node.region == region], found):
            yield _outage(down, found)
    for lost in found.status.lost_majorities:
        # If a node that is down contributes to the loss, the finding about that node mentions it.
        if lost.out_of_sync and not lost.down:
            yield _catching_up(lost, found)


def _rejected_certificates(found: Situation) -> Iterator[Finding]:
    """Yield one finding for the certificates that lack an address, and one for all others."""
    for lacks_host in (True, False):
        rejected = {n: r for n, r in found.rejected.items() if bool(r.missing_host) == lacks_host}
        if not rejected:
            continue
        names = tuple(sorted(rejected))
        judges = [
            name
            for name, vitals in found.vitals_of.items()
            if any(each.peer in rejected for each in vitals.rejected)
        ]
        owners, seen_by = found.machines.listed(names), found.machines.listed(judges)
        problem = without_code(rejected[names[0]].problem)
        hosts = sorted({each.missing_host for each in rejected.values() if each.missing_host})
        remedy = f"give {owners} a certificate from {command('security renew', 'DIR', host=hosts)}"
        nodes = [found.status_of[name] for name in names]
        # A renewal would use the same authority again.
        is_of_authority = _contacts(nodes, found).cause == Cause.UNKNOWN_AUTHORITY
        if lacks_host:
            problem = problem.partition(": ")[0]  # The advice that follows may not fit.
            # A node also falls back to its IP address if DNS fails, which only its own log tells.
            if not any(":" not in host and has_host_name(f"{host}:") for host in hosts):
                remedy = f"read in the log of {owners} why it advertises {listed(hosts)}"
        elif is_of_authority or found.count_units(judges) < found.count_units(names):
            remedy = compare_trust(seen_by, owners)  # The judge may be the odd one.
        evidence, remedy = f"as seen from {seen_by}: {problem}", with_runbook(remedy, RUNBOOK)
        is_outage = any(map(found.is_half_down, {node.region for node in nodes}))
        severity = critical_if(is_outage or bool(found.lost_majority(nodes)))
        culprit = found.machines.named(names)
        yield Finding(Code.CERTIFICATE_REJECTED, severity, culprit, evidence, remedy, names)


def _has_live_machine(node: NodeStatus, found: Situation) -> bool:
    machine = found.machines.of[node.name]
    return machine.is_shared and not all(map(found.is_down, machine.nodes))


def _by_remedy(down: Sequence[NodeStatus], found: Situation) -> list[list[NodeStatus]]:
    """Group the nodes by whether they refuse a certificate, and whether their machine runs."""
    contacts = _contacts(down, found).all
    refusing = {each.peer for each in contacts if each.cause == Cause.CERTIFICATE_REFUSED}
    groups: dict[tuple[bool, bool], list[NodeStatus]] = {}
    for node in down:
        groups.setdefault((node.name in refusing, _has_live_machine(node, found)), []).append(node)
    return [groups[key] for key in sorted(groups)]


def _contacts(down: Sequence[NodeStatus], found: Situation) -> Contacts:
    return Contacts(found, lambda _, peer: any(node.name == peer for node in down))


def next_step(down: Sequence[NodeStatus], found: Situation) -> str:
    """Advise the check that tells why the nodes of a group from `_by_remedy` do not answer."""
    contacts, region = _contacts(down, found), down[0].region
    cause, names = contacts.cause, [node.name for node in down]
    silent = found.machines.listed(names)
    is_remote, is_half_down = found.region not in ("", region), found.is_half_down(region)
    if remedy := contacts.remedy():
        check = remedy
    elif _has_live_machine(down[0], found) and (cause or not contacts.all):
        check = f"look for {listed(names)} in the log of {found.machines.services(names)}"
    elif cause == Cause.NO_REPLY:
        check = f"use {code('ps')} on {silent} to tell {_HANGS} from a wrong MTU"
    elif cause == Cause.CONNECTION_REFUSED:
        check = f"check whether {found.machines.subject(names, 'runs', 'run')}"
    elif is_remote:
        check = f"ask in region {region} whether {silent} can be reached there"
    elif is_half_down:
        check = f"run {code('doctor')} locally on {silent} to get the other side's view"
    elif len(found.machines.hosting(names)) > 1:
        check = f"check whether the hosts of {silent} are up"
    else:
        check = f"check whether the host of {silent} is up"
    if is_half_down and cause not in _REJECTIONS:
        return with_runbook(check, "Losing a region" if is_remote else "Lost nodes")
    return with_runbook(check, RUNBOOK)


def outage_ms(node: NodeStatus) -> int:
    """Return how long a node has been known to be down."""
    return max(0, node.state_ms) if node.state == "down" else 0


def duration(down: Sequence[NodeStatus]) -> str:
    """Say for how long all these nodes have been down, such as `` for at least 5 s``."""
    shortest_s, longest_s = (pick(map(outage_ms, down)) / 1000 for pick in (min, max))
    if shortest_s < 1:
        return ""
    bound = "" if span(shortest_s) == span(longest_s) else " at least"
    return f" for{bound} {span(shortest_s)}"


def _described(lost: LostMajority, found: Situation) -> str:
    out_of_sync = found.machines.labels(lost.out_of_sync)
    return without_majority(lost.partitions, found.status.partitions, out_of_sync)


def _catching_up(lost: LostMajority, found: Situation) -> Finding:
    """Report the partitions that lack a majority only until running nodes are in sync.

    This is only a note, because other findings report a bootstrap that is stuck.
    """
    names = found.machines.listed(lost.out_of_sync)
    remedy = f"wait for {names} to catch up"
    culprit = found.machines.named(lost.out_of_sync)
    return Finding(Code.NO_MAJORITY, Severity.NOTE, culprit, _described(lost, found), remedy)


def key_loss(found: Situation) -> str:
    """Describe the worst effect of the local region's outages on the keys, or return ""."""
    loss = found.loss
    keys = f"the keys in {found.region}" if found.region else "the keys"
    # `loss` counts the partitions whose replicas are all down (`gone`), mostly down (`newest`), or
    # down in a minority (`touched`).
    if loss.gone:
        return f"{share(loss.gone, loss.partitions)} of {keys} have no reachable replica"
    lost = found.lost_majority([node for node in found.local if found.is_down(node)])
    # `lost` also counts the replicas that are up but not in sync, so it can be the worse figure.
    if lost and lost.partitions > loss.newest:
        part = share(lost.partitions, found.status.partitions)
        return f"{part} of {keys} have no majority of replicas that are up and in sync"
    if loss.newest:
        part = share(loss.newest, loss.partitions)
        return f"{part} of {keys} have most of their {found.copies} replicas on nodes that are down"
    if loss.touched:
        return f"{share(loss.touched, loss.partitions)} of {keys} are missing a replica"
    return ""


def _outage(down: Sequence[NodeStatus], found: Situation) -> Finding:
    """Report silent nodes of one region, with the attempts to reach them and the effect."""
    names, region = tuple(node.name for node in down), down[0].region
    culprit, lost = found.machines.named(names), found.lost_majority(down)
    is_half_down = found.is_half_down(region)
    facts = [f"{found.machines.subject(names, 'has', 'have')} not answered{duration(down)}"]
    contacts, kind, sentence = _contacts(down, found), Code.NODE_DOWN, ""
    facts += contacts.evidence()
    facts += [f"from this machine: {found.unreached[n]}" for n in names if n in found.unreached][:1]
    effect = _described(lost, found) if lost else ""
    if remote := next((n for n in found.regions if n.name == region and not n.is_local), None):
        is_silent = len(down) == len(remote.nodes)
        culprit = f"region {region}" if is_silent else culprit
        # A region that is entirely silent may just be cut off, and still serve its own clients.
        is_urgent = is_half_down and (remote.is_home or not is_silent)
        facts.append(effect and f"in region {region}, {effect}")
        if is_half_down and remote.is_home:
            facts.append("strong buckets and locks need that region, because it is the home")
    else:
        is_urgent = is_half_down or bool(found.loss.gone or found.loss.newest)
        if is_half_down:
            running = found.machines.listed([n.name for n in found.local if not found.is_down(n)])
            facts.append(f"this side ({running}) is no majority, and may itself be cut off")
        facts.append(effect or key_loss(found))
    severity = critical_if(is_urgent or bool(lost))
    if contacts.cause == Cause.CERTIFICATE_REFUSED:
        kind, culprit = Code.CERTIFICATE_REJECTED, found.machines.named(contacts.observers)
        del facts[0]  # These nodes do answer.
    elif contacts.cause == Cause.HANDSHAKE_FAILED:
        sentence = "The handshake with {} is rejected"
    remedy = next_step(down, found)
    return Finding(kind, severity, culprit, lines(*facts), remedy, names, sentence=sentence)
