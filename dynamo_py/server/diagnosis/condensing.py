"""Shortens the reports about a large cluster, by merging entries that differ only in their node."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Sequence, Sized
from typing import NamedTuple

from dynamo_py.server.diagnosis.findings import Finding
from dynamo_py.server.diagnosis.machines import Machines
from dynamo_py.server.diagnosis.markup import escaped
from dynamo_py.server.diagnosis.words import NAMED_MAX, counted, disks_of, listed, nodes_named
from dynamo_py.wire.client.cluster import Reason
from dynamo_py.wire.reasons.kinds import Kind
from dynamo_py.wire.reasons.sentences import member_down, wait_line

LISTED_MAX = 16
"""Maximum number of nodes for which reports list every node, and probes test every link."""
_WORD = re.compile(r"[^\s,:;`()]+")
_FIGURE = re.compile(r"\b\d[\d,.]*( (ms|s|min|h|d|B|[KMGT]iB)\b)?")
_ENDING = re.compile(r"(ies|y|s)\b")
"""Matches the endings in which a singular differs from its plural."""


class _NodeCulprit(NamedTuple):
    """A culprit that is one node or machine, or a part of one."""

    name: str
    describe: Callable[[Sequence[str]], str]
    """Names the same kind of culprit for any list of nodes."""


def is_large(nodes: Sized) -> bool:
    """Return whether a cluster of these nodes is too large to list them all."""
    return len(nodes) > LISTED_MAX


def condensed_lines(lines: Iterable[str], names: Container[str]) -> list[str]:
    """Replace many lines that differ only in figures and node ``names`` by the first of them."""
    return [
        f"{first} (and {counted(len(others), 'similar line')})" if others else first
        for first, *others in _groups(lines, lambda line: _pattern(line, names))
    ]


def reasons_by_machine(reasons: Sequence[Reason], machines: Machines) -> list[Reason]:
    """Merge the reasons that all nodes of a machine share, and blame dead machines for tokens."""
    alike: dict[Hashable, list[Reason]] = {}
    for place, reason in enumerate(reasons):
        machine = machines.of.get(reason.node)
        if reason.kind == Kind.TOKENS_BLOCKED:  # `summed_token_waits` merges these.
            down = tuple(map(machines.outage_of, reason.awaited.names))
            alike[place] = [reason._replace(awaited=reason.awaited._replace(names=down))]
        elif machine and machine.is_shared:
            alike.setdefault((machine, _pattern(reason.text, machines.of)), []).append(reason)
        else:
            alike[place] = [reason]
    merged: list[Reason] = []
    for group in alike.values():
        first = group[0]
        if whole := machines.split([each.node for each in group]).machines:
            if any(each.text != first.text for each in group):
                example = f" (on {first.node}, and similarly on its other nodes)"
            else:  # A figure is not the machine's total.
                example = " (on each node)" if _FIGURE.search(first.text) else ""
            merged.append(first._replace(node=whole[0].label, text=first.text + example))
        else:
            merged += group
    return merged


def summed_token_waits(waits: Iterable[Reason]) -> list[str]:
    """Return one line of text for each reason why the cluster has not settled yet.

    The nodes that cannot hand over tokens because of the same obstacle share one line.
    """
    others: list[str] = []
    tokens: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for wait in waits:
        if wait.kind == Kind.TOKENS_BLOCKED:
            # One member that is down can block tokens in several ways, which count as one.
            down = wait.awaited.names
            obstacle = member_down(down[0]) if down else wait.detail
            tokens[obstacle][wait.node] += wait.amount
        else:
            others.append(wait_line(wait))
    return others + [
        f"{listed(list(by_node))} cannot give {counted(by_node.total(), 'token')} away: {obstacle}"
        for obstacle, by_node in tokens.items()
    ]


def condensed_findings(findings: Iterable[Finding], machines: Machines) -> list[Finding]:
    """Merge the findings that many nodes or machines have in common.

    The result keeps the order of severity that ``findings`` has.
    """
    # Map each text such as "node n1" or "disk of n1" back to its node.
    node_culprits = {
        describe([name]): _NodeCulprit(name, describe)
        for describe in (nodes_named, disks_of)
        for name in machines.of
    } | {
        describe([each.label]): _NodeCulprit(each.label, describe)
        for describe in (listed, disks_of)
        for each in machines.shared
    }
    names = machines.names

    def likeness(each: Finding) -> Hashable:
        """Return a key that is equal for findings which differ only in their node and figures."""
        if (culprit := node_culprits.get(each.culprit)) is None:
            return each  # It is like no other finding.
        texts = _pattern(each.evidence, names), _pattern(each.remedy, names)
        return each.code, each.severity, culprit.describe, texts

    def merged(group: list[Finding]) -> Finding:
        first = group[0]
        if len(group) == 1:
            return first
        nodes = tuple(node_culprits[each.culprit].name for each in group)
        return first._replace(
            culprit=node_culprits[first.culprit].describe(nodes),
            evidence=f"on {escaped(nodes[0])}, for example: {first.evidence}",
            facts=tuple(f"on {escaped(nodes[0])}: {fact}" for fact in first.facts),
            remedy=f"{first.remedy}; do the same for {escaped(listed(nodes[1:]))}",
            nodes=nodes,
        )

    distinct = dict.fromkeys(findings)
    return [merged(group) for group in _groups(distinct, likeness)]


def _pattern(text: str, names: Container[str]) -> str:
    """Remove the node names, figures and plural endings, so that similar texts become equal."""
    unnamed = _WORD.sub(lambda word: "" if word[0] in names else word[0], text)
    return _ENDING.sub("", _FIGURE.sub("", unnamed))


def _groups[T](items: Iterable[T], likeness: Callable[[T], Hashable]) -> list[list[T]]:
    """Group the items whose ``likeness`` is equal, if there are more than `NAMED_MAX` of them.

    Every other item is returned as a group of one.
    """
    alike: dict[Hashable, list[T]] = {}
    for item in items:
        alike.setdefault(likeness(item), []).append(item)
    groups: list[list[T]] = []
    for group in alike.values():
        groups += [group] if len(group) > NAMED_MAX else [[item] for item in group]
    return groups
