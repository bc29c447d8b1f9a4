"""Decides whether an operator can plan a membership change, and should wait with a planned one.

A node rejects only the commits that can lose data. It accepts a join while a machine is down,
although the join then cannot finish. Every part of the console that advises on a plan takes its
advice from this module, so that no two parts can disagree.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from dynamo_py.cluster.changes.staging import after_commit, holders, machine_of
from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.cluster.maps.members import LEAVING, MemberMap
from dynamo_py.server.diagnosis.condensing import is_large
from dynamo_py.server.diagnosis.findings import Code, Severity
from dynamo_py.server.diagnosis.markup import escaped
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.summary import Summary


def obstacles(situation: Situation, members: MemberMap) -> dict[str, str]:
    """Return why members cannot leave, or be removed if they are down, by their names.

    The changes that are staged already count as committed.
    """
    planned, down = after_commit(members), {node.name for node in situation.down}
    leaving = {each.name for each in members.present if each.staged == LEAVING} - down
    found = dict.fromkeys(sorted(leaving), "the leave is planned already")
    serving = {node.name for node in situation.nodes if node.state == "up"} - down
    for region in members.regions.present:
        replicas = max(region.current.replicas, region.target.replicas)
        machines = {each.name: machine_of(each) for each in holders(planned.in_region(region.id))}
        sizes, units = Counter(machines.values()), FailureUnits(machines, replicas)
        are_all_serving = serving >= machines.keys()
        # In a large cluster, the unreachable members may share no partition.
        may_lose_writes = units.count(down) > replicas // 2 and not is_large(situation.nodes)
        for name, machine in machines.items():
            if not (are_all_serving or units.is_majority(serving - {name})):
                found[name] = "too few other members are serving. Bring the others back first"
            elif name in down and may_lose_writes:
                found[name] = "some writes may exist only on unreachable members"
            elif len(machines) <= replicas or (sizes[machine] == 1 and len(sizes) <= replicas):
                found[name] = "too few machines would be left for the replicas. Add one first"
    return found


def reason_to_wait(situation: Situation, summary: Summary, removed: Collection[str]) -> str:
    """Return why a plan that removes the nodes in ``removed`` should wait, or "" if it need not."""
    absent = [
        node.name
        for node in situation.nodes
        if (node.state != "up" or situation.is_down(node)) and node.name not in removed
    ]
    if absent:
        return escaped(f"{situation.machines.subject(absent, 'is', 'are')} not serving")
    for each in summary.findings:
        is_cured = each.nodes and all(name in removed for name in each.nodes)
        if each.severity is Severity.CRITICAL and not is_cured:
            return escaped(f"there is a critical finding about {each.culprit}")
    return ""


def with_advice_to_wait(summary: Summary, reason: str) -> Summary:
    """Make the finding about a planned change give ``reason``, if there is a reason to wait."""
    if not reason:
        return summary
    advice = f"wait before you commit the plan, because {reason}"
    replaced = {each.remedy: advice for each in summary.findings if each.code is Code.CHANGE_STAGED}
    return replace(
        summary,
        findings=[f._replace(remedy=replaced.get(f.remedy, f.remedy)) for f in summary.findings],
        todo=[replaced.get(each, each) for each in summary.todo],
    )
