"""Nodes that are down, serve no requests, lack CPU time or files, or have a wrong clock.

A node's *vitals* are its measurements of its own disk, links and process. A `LostMajority` counts
the partitions in which no majority of the replicas is both up and in sync.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from dynamo_py.config import PARTITIONS_MAX
from dynamo_py.diagnosis.condensing import LISTED_MAX
from dynamo_py.diagnosis.findings import Code, Finding, Severity, critical_if, warning_if
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.diagnosis.words import (
    command,
    counted,
    listed,
    nodes_named,
    share,
    span,
    without_majority,
)
from dynamo_py.runtime.process_limits import FILES_PER_MEMBER, unreserved_files
from dynamo_py.wire.client.cluster import LostMajority, NodeStatus
from dynamo_py.wire.client.regions import Region
from dynamo_py.wire.client.vitals import NodeVitals
from dynamo_py.wire.levels import LEVEL_WITH_VITALS, is_release_known_to_lack

BRIEF_OUTAGE_MS = 60_000
"""A node that has been down, or starting, for less than this time may just be restarting."""
BUSY_LAG_MS = 250
"""The lag of the event loop from which a node counts as busy."""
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
    if down := [node for node in found.local if found.is_down(node)]:
        yield _down_here(down, found)
    for region in found.regions:
        down = [node for node in found.down if node.region == region.name]
        if down and not region.is_local:
            yield _down_elsewhere(down, region, found)
    for lost in found.status.lost_majorities:
        # If a node that is down contributes to the loss, the finding about that node mentions it.
        if lost.out_of_sync and not lost.down:
            yield _catching_up(lost, found)
    for node in found.nodes:
        if not found.is_down(node):
            yield from _of_running_node(node, found)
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
            remedy = f"run `dyn-cli cluster leave ID` for one of the nodes named {name}"
            culprit = nodes_named([name])
            yield Finding(Code.DUPLICATE_NAME, Severity.WARNING, culprit, evidence, remedy)


def _too_few_nodes(found: Situation) -> Iterator[Finding]:
    """Yield a note if the region has too few nodes to give every key N replicas."""
    # Each replica needs a node with a token, so more nodes do not help a very small ring.
    replicas = min(found.status.replicas, found.status.partitions)
    if (missing := replicas - found.copies) > 0:
        yield Finding(
            Code.TOO_FEW_NODES,
            Severity.NOTE,
            "cluster",
            f"every key has only {counted(found.copies, 'replica')}",
            f"add {counted(missing, 'node')} so that every key can have {replicas} replicas",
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
    effect = "some nodes store nothing" if partitions < nodes else "their loads can differ widely"
    yield Finding(
        Code.TOO_FEW_PARTITIONS,
        warning_if(partitions < nodes * TOKENS_MIN),
        "cluster",
        f"{nodes:,} nodes share only {counted(partitions, 'partition')}, so {effect}",
        f"before you add nodes, move to a new cluster with `--partitions {advised}`:"
        " restore a backup there, and then copy the later writes from the change feed;"
        f" allow {ADVISED_TOKENS} partitions for each node that the cluster will ever have",
    )


def outage_ms(node: NodeStatus) -> int:
    """Return how long a node has been known to be down."""
    return max(0, node.state_ms) if node.state == "down" else 0


def _outage(down: Sequence[NodeStatus]) -> str:
    """Say for how long the nodes have been silent, and name any that failed much earlier."""
    shortest_ms, longest_ms = min(map(outage_ms, down)), max(map(outage_ms, down))
    since = f" for {span(shortest_ms / 1000)}" if shortest_ms >= 1000 else ""
    if longest_ms - shortest_ms >= BRIEF_OUTAGE_MS:
        since += f" ({max(down, key=outage_ms).name} for {span(longest_ms / 1000)})"
    return f"{listed([n.name for n in down])} {'have' if down[1:] else 'has'} not answered{since}"


def _described(lost: LostMajority, found: Situation) -> str:
    return without_majority(lost.partitions, found.status.partitions, lost.out_of_sync)


def _catching_up(lost: LostMajority, found: Situation) -> Finding:
    """Report the partitions that lack a majority only until running nodes are in sync.

    This is only a note, because other findings report a bootstrap that is stuck.
    """
    remedy = f"wait for {listed(lost.out_of_sync)}; `dyn-cli cluster status` shows the progress"
    culprit = nodes_named(lost.out_of_sync)
    return Finding(Code.NO_MAJORITY, Severity.NOTE, culprit, _described(lost, found), remedy)


def _down_here(down: Sequence[NodeStatus], found: Situation) -> Finding:
    """Report all nodes of the local region that are down, with the effect on the keys."""
    names = tuple(node.name for node in down)
    loss = found.loss
    lost = found.lost_majority(down)
    evidence = _outage(down)
    # `loss.gone` counts the partitions with all replicas down, and `loss.newest` those with most of
    # them down. `lost` also takes into account the replicas that are up but not in sync.
    if loss.gone:
        evidence += f", so {share(loss.gone, loss.partitions)} of the keys have no replica"
    elif loss.newest and not lost:
        evidence += f", so {share(loss.newest, loss.partitions)} of the keys have no majority"
    if lost:
        evidence += f"; {_described(lost, found)}"
    remedy = f"start {listed(names)}"
    has_majority = 2 * len(down) < len(found.local)
    if not has_majority:
        remedy += ", because a node that restarts will not serve until a majority is up"
    elif len(down) == 1:
        remedy += removal_advice(down, found)
    elif lasting := [node for node in down if outage_ms(node) >= BRIEF_OUTAGE_MS]:
        # Removing several nodes can lose data, so each first gets time to restart.
        remedy += removal_advice(lasting, found)
    severity = critical_if(not has_majority or bool(loss.gone or loss.newest or lost))
    return Finding(Code.NODE_DOWN, severity, nodes_named(names), evidence, remedy, names)


def removal_advice(down: Sequence[NodeStatus], found: Situation) -> str:
    """Return the end of a remedy that begins with starting ``down``: how to remove them instead.

    The advice has to pass the checks in `dynamo_py.cluster.changes.staging.refuse_unsafe`.
    """
    names = {node.name for node in down}
    regions = {node.region for node in down}
    members = [node for node in found.nodes if node.region in regions]
    running = [node for node in members if not found.is_down(node)]
    # A bootstrap that waits for a lost node never ends, and blocks every removal without --force.
    # The status lists a bootstrap as a job of the kind "refill".
    is_awaited = any(
        names.intersection(job.waits_for)
        for node in running
        for job in node.jobs
        if job.kind == "refill"
    )
    force = ["--force"] if is_awaited else []
    are_several_down = len(members) - len(running) > 1
    if len(down) > 1:
        name, when = "NODE", "for each permanently lost node"
    else:
        name = down[0].name
        when = f"if {name if are_several_down else 'it'} is permanently lost"
    remaining_owners = sum(node.tokens > 0 for node in running)
    if remaining_owners < found.copies:  # A removal would leave too few nodes for the replicas.
        replace = command("cluster", "replace", name, "NEW", *force)
        advice = f"; if a node is permanently lost, start NEW with --stage and run {replace}"
    else:
        advice = f", or run {command('cluster', 'remove', name, *force)} {when}"
    if is_awaited:
        return f"{advice}; this gives up the writes that no other node has"
    if are_several_down:
        return f"{advice}; while another node is down, this may need --force, and can lose writes"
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
    evidence = _outage(down)
    remedy = f"start {listed(names)}, or repair the link to region {region.name}"
    lacks_majority = 2 * len(down) >= len(region.nodes)
    is_silent = len(down) == len(region.nodes)
    if lost := found.lost_majority(down):
        evidence += f"; in region {region.name}, {_described(lost, found)}"
    # The home region decides the requests of strong buckets for all regions.
    if lacks_majority and region.is_home:
        remedy += ", because strong buckets and locks need that region"
    elif lost and not lacks_majority:
        remedy += removal_advice(down, found)
    culprit = f"region {region.name}" if is_silent else nodes_named(names)
    # A region that is entirely silent may just be cut off, and still serve its own clients.
    may_be_harmless = is_silent and not region.is_home
    severity = critical_if(bool(lost) or (lacks_majority and not may_be_harmless))
    return Finding(Code.NODE_DOWN, severity, culprit, evidence, remedy, names)


def _of_running_node(node: NodeStatus, found: Situation) -> Iterator[Finding]:
    """Yield the findings about one running node: its clock, its state, its files and its load."""
    name, culprit = node.name, nodes_named([node.name])
    if node.ahead_ms:
        skew = f"{span(abs(node.ahead_ms) / 1000)} {'ahead' if node.ahead_ms > 0 else 'behind'}"
        evidence = f"its clock is {skew}, compared with most other clocks"
        remedy = f"correct the clock of {name}, which is {skew}: `timedatectl set-ntp true`"
        yield Finding(Code.WRONG_CLOCK, Severity.WARNING, culprit, evidence, remedy)
    if node.state == "drained":
        remedy = f"restart {name}, which will not serve clients until then"
        evidence = f"{name} has been drained"
        yield Finding(Code.NODE_DRAINED, Severity.WARNING, culprit, evidence, remedy, (name,))
    if (vitals := found.vitals_of.get(name)) is None:
        return
    if vitals.why_not_serving:
        yield Finding(
            Code.NOT_SERVING,
            warning_if(vitals.uptime_ms >= BRIEF_OUTAGE_MS),
            culprit,
            vitals.why_not_serving,
            f"read the log of {name}, which serves no requests",
            # A starting node waits for the other nodes. With no nodes listed here, an outage of
            # any node explains this finding, and hides it.
            () if node.starting else (name,),
        )
    if vitals.open_files_max:
        yield from _file_limit(vitals, len(found.nodes))
    if vitals.lag_ms >= BUSY_LAG_MS:
        evidence = f"each step of a request waits {vitals.lag_ms:,} ms for the event loop"
        remedy = f"give {name} more CPU time, or add nodes; `dyn-cli top` shows the load"
        yield Finding(Code.NODE_BUSY, Severity.NOTE, culprit, evidence, remedy)


def _file_limit(vitals: NodeVitals, members: int) -> Iterator[Finding]:
    """Yield a finding if a node has run out of file descriptors, or may soon do so."""
    name, used, limit = vitals.node, vitals.open_files, vitals.open_files_max
    evidence = f"it uses {used:,} of its {limit:,} file descriptors"
    # A node keeps a few descriptors in reserve, and rejects connections instead of using them.
    if is_exhausted := used >= unreserved_files(limit):
        evidence += ", and rejects new connections"
    elif limit < (needed := FILES_PER_MEMBER * members):
        # Links open on demand, so a node that has enough descriptors at rest can still run out.
        evidence += f", and a cluster of {counted(members, 'node')} can need {needed:,}"
    elif used <= FILES_SHARE_MAX * limit:
        return
    remedy = f"restart {name} with a higher `ulimit -n` (LimitNOFILE= of a systemd service)"
    severity = critical_if(is_exhausted)
    yield Finding(Code.FILE_LIMIT, severity, nodes_named([name]), evidence, remedy, (name,))


def _not_examined(found: Situation) -> Iterator[Finding]:
    """Yield findings about the nodes and the reports that are missing from the diagnosis."""
    missing = [n for n in found.nodes if n.name not in found.vitals_of and not found.is_down(n)]
    older = [n.name for n in missing if is_release_known_to_lack(n.release, LEVEL_WITH_VITALS)]
    silent = tuple(node.name for node in missing if node.name not in older)
    if older:
        evidence = "releases before 0.5 do not measure their disks, links and clients"
        remedy = f"upgrade {listed(older)}"
        yield Finding(Code.NOT_EXAMINED, Severity.NOTE, nodes_named(older), evidence, remedy)
    if silent:
        culprit, evidence = nodes_named(silent), "no measurements have arrived in time"
        remedy = f"run `dyn-cli doctor` again, and check the load and the log of {listed(silent)}"
        # If no node has reported, and old releases do not explain that, nothing was examined.
        severity = warning_if(not found.vitals and not older)
        yield Finding(Code.NOT_EXAMINED, severity, culprit, evidence, remedy, silent)
    elif found.unanswered:
        evidence = f"no node has answered {listed(found.unanswered)} in time"
        remedy = "run `dyn-cli doctor --timeout 60`, because findings may be missing"
        yield Finding(Code.NOT_EXAMINED, Severity.NOTE, "cluster", evidence, remedy)


def _own_warnings(found: Situation) -> Iterator[Finding]:
    """Pass on the warnings in the status of the nodes that have sent no vitals.

    No other rule can judge these nodes, and such a warning may even report a failed disk.
    """
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for warning in found.warnings:
        if warning.node in found.status_of and warning.node not in found.vitals_of:
            nodes[warning.text].append(warning.node)
    for text, names in nodes.items():
        remedy = f"read the log of {listed(names)}, and resolve the warning: {text}"
        yield Finding(Code.NODE_WARNING, Severity.WARNING, nodes_named(names), text, remedy)
