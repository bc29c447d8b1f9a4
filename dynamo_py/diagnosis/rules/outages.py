"""Machines and nodes that are down, or that seem so because their certificate is rejected.

A `LostMajority` counts the partitions in which no majority of the replicas is both up and in sync.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dynamo_py.diagnosis.findings import Code, Finding, Severity, critical_if
from dynamo_py.diagnosis.markup import code, command, without_code
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.diagnosis.words import (
    listed,
    share,
    span,
    without_majority,
)
from dynamo_py.wire.client.cluster import LostMajority, NodeStatus
from dynamo_py.wire.client.regions import Region
from dynamo_py.wire.levels import LEVEL_WITH_HISTORIES, LEVEL_WITH_VITALS, is_release_known_to_lack

BRIEF_OUTAGE_MS = 60_000
"""A node that has been down, or starting, for less than this time may just be restarting."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the members that the other members cannot use."""
    yield from _rejected_certificates(found)
    for down in _by_remedy([n for n in found.stopped if found.region in ("", n.region)], found):
        yield _down_here(down, found)
    for region in found.regions:
        if not region.is_local:
            for down in _by_remedy([n for n in found.stopped if n.region == region.name], found):
                yield _down_elsewhere(down, region, found)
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
        owners = found.machines.listed(names)
        evidence = f"other nodes reject the certificate of {owners}"
        if lacks_host:
            hosts = sorted({each.missing_host for each in rejected.values()})
            evidence += f", because it does not name the advertised address {listed(hosts)}"
            remedy = (
                f"set {code('advertise')} and {code('peer_advertise')} of {owners} to a host"
                " name in the certificate, or install a certificate from"
                f" {command('security renew', 'DIR', host=hosts)}"
            )
            if older := _older_services(names, found):
                remedy = f"upgrade {older}, which then advertises its certified name; or {remedy}"
        else:
            problem = without_code(rejected[names[0]].problem)
            remedy = f"make the other nodes trust {owners}; {problem}"
        nodes = [found.status_of[name] for name in names]
        is_outage = any(map(found.is_half_down, {node.region for node in nodes}))
        severity = critical_if(is_outage or bool(found.lost_majority(nodes)))
        culprit = found.machines.named(names)
        yield Finding(Code.CERTIFICATE_REJECTED, severity, culprit, evidence, remedy, names)


def _older_services(names: Sequence[str], found: Situation) -> str:
    """Name the machines of these nodes whose release does not look for a certified name."""
    older = [
        machine.label
        for machine in found.machines.hosting(names)
        if any(is_release_known_to_lack(n.release, LEVEL_WITH_HISTORIES) for n in machine.nodes)
    ]
    return listed(older) if older else ""


def _has_live_machine(node: NodeStatus, found: Situation) -> bool:
    return found.machines.of[node.name].is_shared and not found.is_machine_down(node)


def _by_remedy(down: Sequence[NodeStatus], found: Situation) -> Iterator[list[NodeStatus]]:
    """Yield the nodes whose machines are down, and then the dead processes of live machines."""
    for is_live in (False, True):
        if nodes := [node for node in down if _has_live_machine(node, found) == is_live]:
            yield nodes


def _start_advice(down: Sequence[NodeStatus], found: Situation) -> str:
    """Say how to bring back a group from `_by_remedy`."""
    names = [node.name for node in down]
    if not _has_live_machine(down[0], found):
        return f"start {found.machines.listed(names)}"
    # A restart of the service also stops the machine's healthy nodes.
    first, *others = found.machines.hosting(names)
    check = command("check --machine", "MACHINE" if others else first.title)
    return (
        f"look for {listed(names)} in the log of {found.machines.services(names)}, which restarts"
        " crashed processes by itself; if a process is missing, make sure that"
        f" {code('processes')} is high enough; if it hangs or is missing, run {check} and restart"
        " the service"
    )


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


def _outage(down: Sequence[NodeStatus], found: Situation) -> str:
    """Say for how long the nodes have been silent, and name any that failed much earlier."""
    shortest_ms, longest_ms = min(map(outage_ms, down)), max(map(outage_ms, down))
    since = duration(down)
    if longest_ms - shortest_ms >= BRIEF_OUTAGE_MS:
        first = max(down, key=outage_ms)
        machine = found.machines.of[first.name]
        is_whole = longest_ms - min(map(outage_ms, machine.nodes)) < BRIEF_OUTAGE_MS
        since += f" ({machine.label if is_whole else first.name} for {span(longest_ms / 1000)})"
    return f"{found.machines.subject([n.name for n in down], 'has', 'have')} not answered{since}"


def _described(lost: LostMajority, found: Situation) -> str:
    out_of_sync = found.machines.labels(lost.out_of_sync)
    return without_majority(lost.partitions, found.status.partitions, out_of_sync)


def _catching_up(lost: LostMajority, found: Situation) -> Finding:
    """Report the partitions that lack a majority only until running nodes are in sync.

    This is only a note, because other findings report a bootstrap that is stuck.
    """
    names = found.machines.listed(lost.out_of_sync)
    remedy = f"wait for {names}; {command('cluster status')} shows the progress"
    culprit = found.machines.named(lost.out_of_sync)
    return Finding(Code.NO_MAJORITY, Severity.NOTE, culprit, _described(lost, found), remedy)


def _down_here(down: Sequence[NodeStatus], found: Situation) -> Finding:
    """Report nodes of the local region that are down, with the effect on the keys."""
    names = tuple(node.name for node in down)
    loss = found.loss
    lost = found.lost_majority(down)
    evidence = _outage(down, found)
    # `loss.gone` counts the partitions with all replicas down, and `loss.newest` those with most of
    # them down. `lost` also takes into account the replicas that are up but not in sync.
    if loss.gone:
        evidence += f", so {share(loss.gone, loss.partitions)} of the keys have no replica"
    elif loss.newest and not lost:
        evidence += f", so {share(loss.newest, loss.partitions)} of the keys have no majority"
    if lost:
        evidence += f"; {_described(lost, found)}"
    remedy = _start_advice(down, found)
    has_majority = not found.is_half_down(down[0].region)
    if not has_majority:
        remedy += ", because a node that restarts will not serve until a majority is up"
    elif len(found.machines.labels(names)) == 1:
        remedy += removal_advice(down, found)
    elif lasting := [node for node in down if _is_lasting(node, found)]:
        # Removing several machines can lose data, so each first gets time to restart.
        remedy += removal_advice(lasting, found)
    severity = critical_if(not has_majority or bool(loss.gone or loss.newest or lost))
    return Finding(Code.NODE_DOWN, severity, found.machines.named(names), evidence, remedy, names)


def _is_lasting(node: NodeStatus, found: Situation) -> bool:
    """Return whether a node, or its machine if that is down, has had time to restart."""
    nodes = found.machines.of[node.name].nodes if found.is_machine_down(node) else [node]
    return min(map(outage_ms, nodes)) >= BRIEF_OUTAGE_MS


def _removal(
    down: Sequence[NodeStatus], found: Situation, *, is_replaced: bool, force: bool
) -> str:
    """Word the command that removes or replaces ``down``, by machine if a whole machine is down."""
    dead = found.machines.hosting(node.name for node in down if found.is_machine_down(node))
    noun, option = ("machine", " --machine") if dead else ("node", "")
    labels = found.machines.labels([n.name for n in down]) if dead else [n.name for n in down]
    if labels[1:]:
        name, when = noun.upper(), f"for each permanently lost {noun}"
    else:
        name = dead[0].title if dead else down[0].name
        is_only = sum(node.region == down[0].region for node in found.down) == len(down)
        when = f"if {'it' if is_only else labels[0]} is permanently lost"
    if all(_has_live_machine(node, found) for node in down):
        when = "for a node that the service should no longer run"
    if is_replaced:
        replace = command("cluster replace" + option, name, "NEW", force=force)
        return f"; if a {noun} is permanently lost, start NEW with --stage and run {replace}"
    return f", or run {command('cluster remove' + option, name, force=force)} {when}"


def _needs_force(
    down: Sequence[NodeStatus], running: Sequence[NodeStatus], found: Situation
) -> bool:
    """Return whether a bootstrap waits for ``down``, in a partition without a majority in sync.

    This follows `dynamo_py.server.admin.removal_risks`, which cannot ask older releases.
    """
    names = {node.name for node in down}
    # The status lists a bootstrap as a job of the kind "refill".
    waiting = {
        node.name
        for node in running
        for job in node.jobs
        if job.kind == "refill" and names.intersection(job.waits_for)
    }
    if any(is_release_known_to_lack(node.release, LEVEL_WITH_HISTORIES) for node in running):
        return bool(waiting)
    lost = found.lost_majority(down)
    return lost is not None and not waiting.isdisjoint(lost.out_of_sync)


def removal_advice(down: Sequence[NodeStatus], found: Situation) -> str:
    """Return the end of a remedy that begins with starting ``down``: how to remove them instead.

    The advice has to pass the checks in `dynamo_py.cluster.changes.staging.refuse_unsafe`.
    """
    regions = {node.region for node in down}
    members = [node for node in found.nodes if node.region in regions]
    running = [node for node in members if not found.is_down(node)]
    is_awaited = _needs_force(down, running, found)
    units = [found.units_in(region) for region in regions]
    are_several_down = sum(each.count(found.down) for each in units) > 1
    # A removal must leave enough machines for the replicas. A live machine stays in any case.
    is_partial = all(_has_live_machine(node, found) for node in down)
    owners = [node.name for node in running if node.tokens > 0]
    remaining = len(owners if is_partial else found.machines.hosting(owners))
    advice = _removal(down, found, is_replaced=remaining < found.copies, force=is_awaited)
    if is_awaited:
        return f"{advice}; this gives up the writes that no other node has"
    if are_several_down:
        is_alone = len(found.machines.hosting(n.name for n in members if found.is_down(n))) == 1
        why = "with so few machines" if is_alone else "while another node is down"
        return f"{advice}; {why}, this may need --force, and can lose writes"
    # Earlier releases do not report the nodes that a bootstrap waits for. They only count the
    # replicas that are not in sync (`incomplete`).
    older = [node for node in running if is_release_known_to_lack(node.release, LEVEL_WITH_VITALS)]
    if unknown := [node.name for node in older if node.incomplete > 0]:
        return (
            f"{advice}; if the bootstrap of {listed(unknown)} does not finish, this needs --force,"
            " and can lose writes"
        )
    return advice


def _down_elsewhere(down: Sequence[NodeStatus], region: Region, found: Situation) -> Finding:
    """Report the nodes of another region that seem down, but may be behind a broken link."""
    names = tuple(node.name for node in down)
    evidence = _outage(down, found)
    remedy = f"{_start_advice(down, found)}, or repair the link to region {region.name}"
    lacks_majority = found.is_half_down(region.name)
    is_silent = len(down) == len(region.nodes)
    if lost := found.lost_majority(down):
        evidence += f"; in region {region.name}, {_described(lost, found)}"
    # The home region decides the requests of strong buckets for all regions.
    if lacks_majority and region.is_home:
        remedy += ", because strong buckets and locks need that region"
    elif lost and not lacks_majority:
        remedy += removal_advice(down, found)
    culprit = f"region {region.name}" if is_silent else found.machines.named(names)
    # A region that is entirely silent may just be cut off, and still serve its own clients.
    may_be_harmless = is_silent and not region.is_home
    severity = critical_if(bool(lost) or (lacks_majority and not may_be_harmless))
    return Finding(Code.NODE_DOWN, severity, culprit, evidence, remedy, names)
