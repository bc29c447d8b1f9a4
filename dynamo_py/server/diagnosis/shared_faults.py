"""Applies a rule about one node to a whole machine, so that a shared fault gives one finding."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from dynamo_py.server.diagnosis.findings import Finding
from dynamo_py.server.diagnosis.machines import MachineStatus
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import listed, nodes_named
from dynamo_py.wire.client.cluster import NodeStatus


class Affected(NamedTuple):
    """The node or the machine that a finding is about."""

    name: str
    """Its name in a sentence, such as ``n1`` or ``machine a``."""
    culprit: str
    nodes: list[str]
    """The nodes that show the symptom."""


NodeRule = Callable[[NodeStatus, Affected, Situation], Iterable[Finding]]
"""Judges one aspect of a node, and words at most one finding about the subject."""


def by_machine(found: Situation, *rules: NodeRule) -> Iterator[Finding]:
    """Yield at most one finding for each machine and rule."""
    for machine in found.machines.all:
        for rule in rules:
            yield from _of_machine(machine, rule, found)


def _of_machine(machine: MachineStatus, rule: NodeRule, found: Situation) -> Iterator[Finding]:
    """Blame the machine if several of its nodes show a symptom, with the worst as the evidence."""
    own = {
        node: finding
        for node in machine.nodes
        for finding in rule(node, Affected(node.name, nodes_named([node.name]), [node.name]), found)
    }
    names = list(dict.fromkeys(node.name for node in own))
    if len(names) < 2:
        yield from own.values()
        return
    worst = min(own, key=lambda node: own[node].rank)
    explained = tuple(name for each in own.values() for name in each.nodes)
    extent = "" if names == machine.names else f" (seen only on {listed(names)})"
    for finding in rule(worst, Affected(machine.label, machine.label, names), found):
        yield finding._replace(evidence=finding.evidence + extent, nodes=explained)
