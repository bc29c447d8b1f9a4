"""The commands `repair` and `check`, which compare all replicas.

`check` also reports whether a node or a machine can be stopped safely.

The comparison runs on the nodes, so it finishes even if the command is interrupted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import click

from dyn_cli.cluster.in_sync import InSync, described
from dyn_cli.cluster.machine_option import chosen_name, machine_option, note_other_nodes
from dyn_cli.cluster.waiting import POLL_S, wait_for
from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import command
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.failures import AnswerIsNo, ExitStatus, message_of
from dyn_cli.framework.options import FormerlySingle, Number, Settings
from dyn_cli.framework.output import Answer, counted
from dyn_cli.framework.rules import CONTENT

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import NodeStatus, PairSync, Status

CHECK_S = 10.0
"""How long `check` waits by default for differing replicas to become equal."""


@command("repair", rules={"--bucket": CONTENT})
@click.option(
    "--bucket",
    expose_value=False,
    help="Ignored, because every partition holds keys of every bucket.",
)
@click.option(
    "--partition",
    "partitions",
    cls=FormerlySingle,
    type=Number(min=0),
    multiple=True,
    help="Wait for this partition only. May be repeated.",
)
def repair(settings: Settings, partitions: tuple[int, ...]) -> Answer:
    """Compare and repair all replicas now (anti-entropy).

    The command waits until all replicas are equal. Nodes also run anti-entropy automatically every
    few seconds. If you interrupt the command, the nodes still finish the repair, and running it
    again shows their progress.
    """
    without_effect("--bucket", reason="here, because all buckets are repaired together")
    condition = InSync(set(partitions) or None)
    wait_for(settings, [condition.pending])
    pairs, elapsed_s = condition.pairs, condition.elapsed_s
    assert condition.report is not None
    if unknown := set(partitions).difference(pair.partition for pair in condition.report.pairs):
        raise AnswerIsNo(f"there is no partition {min(unknown)}, or only one node holds it")
    return Answer(
        {"in_sync": True, "pairs": pairs, "seconds": round(elapsed_s, 3)},
        (f"{counted(pairs, 'pair')} of copies compared in {elapsed_s:.1f} s, all equal",),
    )


class Stopping(NamedTuple):
    """The node or machine that is to be stopped."""

    name: str
    is_machine: bool
    region: str
    nodes: Sequence[str]

    def __str__(self) -> str:
        return f"machine {self.name}" if self.is_machine else self.name


class Checked(NamedTuple):
    """The result of `check`."""

    in_sync: bool
    out_of_sync: Sequence[PairSync]
    silent: Sequence[str]
    """The nodes that did not respond."""
    stopping: Stopping | None
    reasons: Sequence[str]
    """The reasons against the stop. Empty if it is safe."""
    ignored: Sequence[str]
    """The nodes that are down, but do not matter for the stop."""


@command("check")
@click.argument("node", required=False)
@machine_option(help="Check that all nodes of this machine are safe to stop together.")
def check(settings: Settings, node: str | None, machine: str | None) -> Answer:
    """Check that replicas are equal and NODE is safe to stop.

    The command compares all replicas, and waits up to 10 s (or --timeout) for differing replicas to
    become equal. The exit status is 1 if some still differ, or if NODE should not be stopped.
    With NODE, only its region is checked, and the other nodes there test their disks and links.
    In a region of more than twelve nodes, a node that is down matters only if it shares a partition
    with NODE.

    \b
    Example:
      dyn-cli check n2 && dyn-cli dev stop 2
    """
    name = chosen_name(node, machine) if machine else node
    timeout_s = settings.timeout_s or CHECK_S
    found = with_store_in_trio(
        settings,
        lambda store: _check(store, name, timeout_s, is_machine=bool(machine)),
        timeout_s=None,
    )
    status = ExitStatus.DONE if found.in_sync and not found.reasons else ExitStatus.ANSWER_IS_NO
    return Answer(_document(found), _text(found), status)


async def _check(
    store: Store, name: str | None, timeout_s: float, *, is_machine: bool = False
) -> Checked:
    """Poll until the replicas are equal or the time is up, then judge whether ``name`` can stop."""
    import trio

    from dynamo_py.errors import ProtocolError

    deadline_s = trio.current_time() + timeout_s
    status = await store.admin.status()
    stopping = None if name is None else _find(status, name, is_machine=is_machine)
    # Quorums count within a region, so other regions neither need the node nor cover for it.
    # Without a node, `region` is "", and all regions are compared.
    region = "" if stopping is None else stopping.region
    in_other_regions = {
        member.name for member in status.nodes if region and member.region != region
    }
    condition = InSync()
    while True:
        ignored = [] if stopping is None else await _ignored(store, stopping, status)
        pending = await condition.pending(store, status, in_other_regions.union(ignored))
        if not pending or trio.current_time() >= deadline_s:
            break
        await trio.sleep(POLL_S)
        status = await store.admin.status()
    assert condition.report is not None
    pairs, out_of_sync = condition.report.pairs, condition.left

    # The region's entry has its own number of replicas, and shows whether that is being lowered.
    # Fetch it only if there are other regions, or if some change is in progress.
    regions = []
    if in_other_regions or (region and status.waiting_for):
        with suppress(ProtocolError):  # Nodes of earlier releases cannot list the regions.
            regions = await store.admin.regions()
    own_region = next((each for each in regions if each.name == region), None)
    replicas = own_region.replicas if own_region else status.replicas
    nodes = [
        member for member in status.nodes if member.region == region and member.name not in ignored
    ]
    if ignored:
        nodes = await _without_hints_for(store, ignored, nodes)
    reasons = []
    if stopping is not None:
        in_force = status.machines_left.get(region, replicas)
        reasons += _reasons(stopping, nodes, in_force, pairs, out_of_sync)
        reasons += await _why_others_are_unfit(store, stopping, nodes)
    if own_region and 0 < own_region.target_replicas < replicas:
        reasons.append(f"the number of replicas is being lowered to {own_region.target_replicas}")
    return Checked(not pending, out_of_sync, condition.report.silent, stopping, reasons, ignored)


async def _ignored(store: Store, stopping: Stopping, status: Status) -> list[str]:
    """Return the nodes that are down, but do not matter for the stop."""
    # A dead process must not block the restart of its machine, which may be the remedy.
    own = [n.name for n in status.nodes if n.name in stopping.nodes and n.state == "down"]
    is_running = len(own) < len(stopping.nodes)
    return (own if is_running else []) + await _down_elsewhere(store, stopping, status)


async def _down_elsewhere(store: Store, stopping: Stopping, status: Status) -> list[str]:
    """Return the nodes of a large region that are down, and share no partition with ``stopping``.

    Large means more than `NEIGHBOURS_MIN` nodes. In a smaller region, every node that is down
    counts against the stop, so the result is empty.
    """
    from dynamo_py.client.routing.router import Routing
    from dynamo_py.ring import NEIGHBOURS_MIN

    is_any_down = any(member.state == "down" for member in status.nodes)
    if len(status.nodes) <= NEIGHBOURS_MIN or not is_any_down:
        return []
    ring = await store.admin.ring()
    own_ids = [member.node for member in ring.nodes if member.name in stopping.nodes]
    if len(ring.nodes) <= NEIGHBOURS_MIN or len(own_ids) != len(stopping.nodes):
        return []  # The ring may belong to another region.
    sharing = set(own_ids).union(*map(Routing(ring).sharing_with, own_ids))
    return sorted(n.name for n in ring.nodes if n.state == "down" and n.node not in sharing)


async def _without_hints_for(
    store: Store, down: Sequence[str], nodes: Sequence[NodeStatus]
) -> list[NodeStatus]:
    """Return ``nodes`` with hint counts that leave out the hints for the ``down`` nodes.

    Those hints cannot be delivered anyway. A node whose hints are unknown keeps its count.
    """
    from msgspec.structs import replace

    found = await store.admin.hints()
    counts: defaultdict[str, int] = defaultdict(int)
    for kept in found.kept:
        if kept.target not in down:
            counts[kept.holder] += kept.hints
    unknown = {*found.silent, *found.counting}
    return [n if n.name in unknown else replace(n, hints=counts[n.name]) for n in nodes]


async def _why_others_are_unfit(
    store: Store, stopping: Stopping, nodes: Sequence[NodeStatus]
) -> list[str]:
    """Return a line for each other node that could not cover for ``stopping``, with the reason.

    Equal replicas do not prove that the other nodes can write. They are therefore asked for their
    *vitals*, a report for which they test their disks and links.
    """
    from dynamo_py.server.diagnosis.examination import vitals_of_all
    from dynamo_py.server.diagnosis.stopping import PROBE_S, unfit_nodes
    from dynamo_py.wire.levels import LEVEL_WITH_VITALS, is_release_known_to_lack

    others = [other for other in nodes if other.name not in stopping.nodes and other.state == "up"]
    with_vitals = [
        other
        for other in others
        if other.release and not is_release_known_to_lack(other.release, LEVEL_WITH_VITALS)
    ]
    vitals = []
    if with_vitals:
        vitals = await vitals_of_all(store.low_level.requests, with_vitals, CHECK_S, PROBE_S)
    # A node that is too old to report vitals counts as answering if the status has its number of
    # keys, which is otherwise negative.
    answering = {other.name for other in others if other not in with_vitals and other.keys >= 0}
    answering |= {each.node for each in vitals}
    unfit = {other.name: "has a full disk" for other in others if other.disk_full}
    unfit |= unfit_nodes(vitals, answering.intersection(other.name for other in others))
    unfit |= {other.name: "does not answer" for other in others if other.name not in answering}
    return [f"{name} {reason}" for name, reason in sorted(unfit.items())]


def _find(status: Status, name: str, *, is_machine: bool) -> Stopping:
    """Look up a node or a machine. Raises `AnswerIsNo` if the cluster does not have it."""
    from dynamo_py.errors import WrongState
    from dynamo_py.wire.machine_names import nodes_on

    if is_machine:
        try:
            nodes = nodes_on(status, name)
        except WrongState as error:
            raise AnswerIsNo(message_of(error)) from None
        return Stopping(name, is_machine, nodes[0].region, [node.name for node in nodes])
    regions = {seen.name: seen.region for seen in status.nodes}
    if name not in regions:
        raise AnswerIsNo(f"the cluster has no node {name!r}: its nodes are {', '.join(regions)}")
    note_other_nodes(name, status.nodes)
    return Stopping(name, is_machine, regions[name], [name])


def _reasons(
    stopping: Stopping,
    nodes: Sequence[NodeStatus],
    replicas: int,
    pairs: Sequence[PairSync],
    out_of_sync: Sequence[PairSync],
) -> list[str]:
    """Return the reasons against the stop, given the region's nodes and N."""
    own = set(stopping.nodes)
    reasons = []
    for member in nodes:
        if member.name not in own and member.state != "up":
            reasons.append(f"{member.name} is already {member.state}")
        # `incomplete` counts replicas that are not in sync, and so cannot join a read quorum.
        if member.name not in own and member.incomplete > 0:
            reasons.append(
                f"{member.name} is still copying {counted(member.incomplete, 'partition')}"
            )
        # A stopped node cannot deliver its hints.
        if member.name in own and member.hints > 0:
            reasons.append(f"{member.name} holds {counted(member.hints, 'hint')} for other nodes")
    behind = {pair.partition for pair in out_of_sync if own & {pair.node, pair.peer}}
    if behind:
        differ = "differs" if len(behind) == 1 else "differ"
        partitions = counted(len(behind), "partition")
        reasons.append(f"{partitions} of {stopping} {differ} from other replicas")
    return reasons + _lost_quorums(stopping, nodes, replicas, pairs)


def _lost_quorums(
    stopping: Stopping, nodes: Sequence[NodeStatus], replicas: int, pairs: Sequence[PairSync]
) -> list[str]:
    """Return a reason if some keys would lack a majority of their replicas after the stop.

    ``pairs`` are the pairs of replicas that anti-entropy compares. They show which nodes hold each
    partition.
    """
    # Only nodes that own tokens (parts of the ring) hold replicas.
    owners = {member.name for member in nodes if member.tokens > 0}
    own = set(stopping.nodes)
    if replicas == 1:  # There are no pairs that would show the node's partitions.
        return [f"{stopping} has the only replica of some keys"] if own & owners else []
    primaries: defaultdict[int, set[str]] = defaultdict(set)
    for pair in pairs:
        primaries[pair.partition] |= {pair.node, pair.peer}
    majority = replicas // 2 + 1
    is_needed = any(names & own and len(names - own) < majority for names in primaries.values())
    if is_needed or len(owners - own) < majority:
        return [f"some keys would have fewer than {majority} replicas to answer"]
    return []


def _document(found: Checked) -> dict[str, object]:
    by_partition: defaultdict[int, list[str]] = defaultdict(list)
    for pair in found.out_of_sync:
        by_partition[pair.partition] += described([pair])
    document: dict[str, object] = {
        "in_sync": found.in_sync,
        "partitions": [{"partition": p, "problems": by_partition[p]} for p in sorted(by_partition)],
        "silent": found.silent,
    }
    if (stopping := found.stopping) is not None:
        if stopping.is_machine:
            document |= {"machine": stopping.name, "nodes": stopping.nodes}
        else:
            document["node"] = stopping.name
        document |= {"safe_to_stop": not found.reasons, "reasons": found.reasons}
    if found.ignored:
        document["ignored"] = found.ignored
    return document


def _text(found: Checked) -> Iterator[str]:
    yield "all replicas are equal" if found.in_sync else "not all replicas are equal:"
    yield from (f"  {name} does not answer" for name in found.silent)
    for name in found.ignored:
        is_own = found.stopping is not None and name in found.stopping.nodes
        relation = "is on" if is_own else "shares no partition with"
        yield f"  {name} is down and was not checked: it {relation} {found.stopping}"
    yield from (f"  {line}" for line in described(found.out_of_sync))
    if found.stopping is not None:
        yield f"{found.stopping} {'should not be stopped:' if found.reasons else 'can be stopped'}"
    yield from (f"  {reason}" for reason in found.reasons)
