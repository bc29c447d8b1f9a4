"""Running nodes that serve no requests, lack CPU time or files, or have a wrong clock.

A node's *vitals* are its measurements of its own disk, links and process.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from dynamo_py.config import PARTITIONS_MAX
from dynamo_py.runtime.process_limits import FILES_PER_MEMBER, unreserved_files
from dynamo_py.server.diagnosis.condensing import LISTED_MAX
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, critical_if, warning_if
from dynamo_py.server.diagnosis.markup import code, command, lines, with_commands, without_code
from dynamo_py.server.diagnosis.rules.client_hosts import hoarder
from dynamo_py.server.diagnosis.rules.outages import BRIEF_OUTAGE_MS
from dynamo_py.server.diagnosis.shared_faults import Affected, by_machine
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import counted, listed, nodes_named, span
from dynamo_py.wire.client.cluster import NodeStatus
from dynamo_py.wire.levels import LEVEL_WITH_PROBLEMS, LEVEL_WITH_VITALS, is_release_known_to_lack

BUSY_LAG_MS = 250
"""The lag of the event loop from which a node counts as busy."""
QUOTA_PERCENT_MIN = 20
"""A CPU quota below this share of a core is too low for any load. A higher one gets a note."""
FILES_SHARE_MAX = 0.8
"""Share of its file descriptors that a node may use, as in the alert `DynamoLacksFiles`."""
EVEN_TOKENS_MIN = 8
"""Partitions per node below which a large cluster gets a note. Nodes own whole partitions, so their
shares can then differ by more than an eighth."""
TOKENS_MIN = 2
"""The same for a warning. Some nodes then own twice as much as others, or nothing."""
ADVISED_TOKENS = 10
"""Partitions per node that the manual advises for the largest size that a cluster will reach."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the members."""
    yield from by_machine(found, _wrong_clock, _drained, _not_serving, _file_limit, _busy)
    yield from _not_examined(found)
    yield from _too_few_partitions(found)
    yield from _own_warnings(found)
    yield from _duplicate_names(found)
    yield from _too_few_nodes(found)


def _duplicate_names(found: Situation) -> Iterator[Finding]:
    for name, count in Counter(node.name for node in found.nodes).items():
        if count > 1:
            ids = listed([node.id for node in found.nodes if node.name == name])
            evidence = f"the members {ids} have the same name"
            remedy = f"run {command('cluster leave ID')} for one of the nodes named {name}"
            culprit = nodes_named([name])
            yield Finding(Code.DUPLICATE_NAME, Severity.WARNING, culprit, evidence, remedy)


def _too_few_nodes(found: Situation) -> Iterator[Finding]:
    """Yield a note if the region has too few nodes or machines to give every key N replicas."""
    # Each replica needs a node with a token, so more nodes do not help a very small ring.
    replicas = min(found.status.replicas, found.status.partitions)
    # More nodes on the remaining machines would get no further replica.
    unit = "machine" if found.machines_left else "node"
    if (missing := replicas - found.copies) > 0:
        yield Finding(
            Code.TOO_FEW_NODES,
            Severity.NOTE,
            "cluster",
            f"every key has only {counted(found.copies, 'replica')}",
            f"add {counted(missing, unit)} so that every key can have {replicas} replicas",
        )


def _too_few_partitions(found: Situation) -> Iterator[Finding]:
    """Yield a finding if the ring has too few partitions to spread the load over all nodes.

    The largest region decides, because each region has its own ring.
    """
    sizes = Counter(n.region for n in found.nodes if n.weight and n.membership != "leaving")
    nodes = max(sizes.values(), default=0)
    partitions = found.status.partitions
    # A small cluster only needs one partition per node.
    needed = nodes * EVEN_TOKENS_MIN if nodes > LISTED_MAX else nodes
    # With no more nodes than replicas, every node stores everything, so the load is even.
    if nodes <= found.copies or partitions >= min(needed, PARTITIONS_MAX):
        return
    next_power_of_two = 1 << (nodes * ADVISED_TOKENS - 1).bit_length()
    advised = min(PARTITIONS_MAX, next_power_of_two)
    option = code(f"--partitions {advised:d}")
    effect = "some nodes store nothing" if partitions < nodes else "their loads can differ widely"
    yield Finding(
        Code.TOO_FEW_PARTITIONS,
        warning_if(partitions < nodes * TOKENS_MIN),
        "cluster",
        f"{nodes:,} nodes share only {counted(partitions, 'partition')}, so {effect}",
        f"before you add nodes, move to a new cluster with {option}, as in the manual",
    )


def _wrong_clock(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    if node.ahead_ms and not found.is_down(node):
        name, culprit = subject.name, subject.culprit
        skew = f"{span(abs(node.ahead_ms) / 1000)} {'ahead' if node.ahead_ms > 0 else 'behind'}"
        evidence = f"its clock is {skew}, compared with most other clocks"
        remedy = f"correct the clock of {name}, which is {skew}: {code('timedatectl set-ntp true')}"
        yield Finding(Code.WRONG_CLOCK, Severity.WARNING, culprit, evidence, remedy)


def _drained(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    if node.state == "drained" and not found.is_down(node):
        service, culprit = found.machines.services([node.name]), subject.culprit
        drained = found.machines.listed(subject.nodes)
        link = "which" if service == drained else f"because {drained}"
        remedy = f"restart {service}, {link} will not serve clients until then"
        evidence = f"{subject.name} has been drained"
        yield Finding(Code.NODE_DRAINED, Severity.WARNING, culprit, evidence, remedy, (node.name,))


def _not_serving(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    vitals = found.vitals_of.get(node.name)
    if vitals and vitals.why_not_serving and node.state != "drained":
        yield Finding(
            Code.NOT_SERVING,
            warning_if(vitals.has_started or vitals.uptime_ms >= BRIEF_OUTAGE_MS),
            subject.culprit,
            with_commands(vitals.why_not_serving),
            f"read the log of {subject.name}, which serves no requests",
            # A starting node waits for the other nodes. With no nodes listed here, an outage of
            # any node explains this finding, and hides it.
            () if node.starting else (node.name,),
        )


def _busy(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    vitals = found.vitals_of.get(node.name)
    if vitals and vitals.machine and (percent := vitals.machine.quota_percent):
        evidence = f"a CPU quota of {percent} % of one core keeps throttling it"
        remedy = f"raise the CPU quota of the service or container of {subject.name}"
        severity = warning_if(percent < QUOTA_PERCENT_MIN)
        yield Finding(Code.NODE_BUSY, severity, subject.culprit, evidence, remedy)
    elif vitals and vitals.lag_ms >= BUSY_LAG_MS:
        evidence = f"each step of a request waits {vitals.lag_ms:,} ms for the event loop"
        remedy = f"give {subject.name} more CPU time"
        yield Finding(Code.NODE_BUSY, Severity.NOTE, subject.culprit, evidence, remedy)


def _file_limit(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    """Yield a finding if a node has run out of file descriptors, or may soon do so."""
    vitals = found.vitals_of.get(node.name)
    if vitals is None or not vitals.open_files_max:
        return
    members, used, limit = len(found.nodes), vitals.open_files, vitals.open_files_max
    user = node.name if subject.nodes[1:] else "it"
    evidence = f"{user} uses {used:,} of its {limit:,} file descriptors"
    # A node keeps a few descriptors in reserve, and rejects connections instead of using them.
    if is_exhausted := used >= unreserved_files(limit):
        evidence += ", and rejects new connections"
    elif limit < (needed := FILES_PER_MEMBER * members):
        # Links open on demand, so a node that has enough descriptors at rest can still run out.
        evidence += f", and a cluster of {counted(members, 'node')} can need {needed:,}"
    elif used <= FILES_SHARE_MAX * limit:
        return
    service = found.machines.services([node.name])
    remedy = (
        f"restart {service} with a higher {code('ulimit -n')} (LimitNOFILE= of a systemd service)"
    )
    if (held := hoarder([node.name], found)) and 2 * held[1] >= used:
        evidence = lines(evidence, f"{held[0]} holds {held[1]:,} connections")
        remedy = f"check {held[0]} for a leak of connections"
    severity = critical_if(is_exhausted)
    yield Finding(Code.FILE_LIMIT, severity, subject.culprit, evidence, remedy, (node.name,))


def _not_examined(found: Situation) -> Iterator[Finding]:
    """Yield findings about the nodes and the reports that are missing from the diagnosis."""
    machines = found.machines
    missing = [n for n in found.nodes if n.name not in found.vitals_of and not found.is_down(n)]
    older = [n.name for n in missing if is_release_known_to_lack(n.release, LEVEL_WITH_VITALS)]
    silent = tuple(node.name for node in missing if node.name not in older)
    if older:
        evidence = "releases before 0.5 do not measure their disks, links and clients"
        remedy = f"upgrade {machines.listed(older)}"
        yield Finding(Code.NOT_EXAMINED, Severity.WARNING, machines.named(older), evidence, remedy)
    if partly := [
        node.name
        for node in found.nodes
        if node.name in found.vitals_of
        and is_release_known_to_lack(node.release, LEVEL_WITH_PROBLEMS)
    ]:
        evidence = "release 0.5 reports neither its pauses nor its clients' recent problems"
        remedy = f"upgrade {machines.listed(partly)}"
        yield Finding(Code.NOT_EXAMINED, Severity.NOTE, machines.named(partly), evidence, remedy)
    severity = Severity.NOTE
    if silent:
        culprit, evidence = machines.named(silent), "no measurements have arrived in time"
        remedy = f"check the load of {machines.listed(silent)}"
        # A node that is just joining or leaving may not have a process that could answer.
        started = (name for name in silent if name not in found.newcomers)
        are_settled = (found.status_of[name].membership == "member" for name in started)
        severity = warning_if(any(are_settled) or not found.vitals)
        yield Finding(Code.NOT_EXAMINED, severity, culprit, evidence, remedy, silent)
    if found.unanswered and severity == Severity.NOTE:
        evidence = f"no node has answered {listed(found.unanswered)} in time"
        remedy = f"run {command('doctor --timeout 60')}, because findings may be missing"
        yield Finding(Code.NOT_EXAMINED, Severity.WARNING, "cluster", evidence, remedy)


def _own_warnings(found: Situation) -> Iterator[Finding]:
    """Pass on the warnings in the status of the nodes that have sent no vitals.

    No other rule can judge these nodes, and such a warning may even report a failed disk.
    """
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for warning in found.warnings:
        if warning.node in found.status_of and warning.node not in found.vitals_of:
            nodes[without_code(warning.text)].append(warning.node)
    for text, names in nodes.items():
        remedy = f"look for this warning in the log of {found.machines.listed(names)}"
        culprit = found.machines.named(names)
        yield Finding(Code.NODE_WARNING, Severity.WARNING, culprit, text, remedy)
