"""Shortens the reports about a large cluster, by merging entries that differ only in their node."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Sized
from typing import TypeVar

from dynamo_py.diagnosis.findings import Finding
from dynamo_py.diagnosis.words import NAMED_MAX, counted, listed

LISTED_MAX = 16
"""Maximum number of nodes for which reports list every node, and probes test every link."""
_WORD = re.compile(r"[^\s,:;`()]+")
_FIGURE = re.compile(r"\b\d[\d,.]*( (ms|s|min|h|d|B|[KMGT]iB)\b)?")
_ENDING = re.compile(r"(ies|y|s)\b")
"""Matches the endings in which a singular differs from its plural."""
_TOKEN_WAIT = re.compile(r"(\S+) cannot give (\d+) tokens? away: (\S+ is down|.*)")
_PLURALS = {"node": "nodes", "disk of": "disks of"}

T = TypeVar("T")


def is_large(nodes: Sized) -> bool:
    """Return whether a cluster of these nodes is too large to list them all."""
    return len(nodes) > LISTED_MAX


def condensed_lines(lines: Iterable[str], names: Container[str]) -> list[str]:
    """Replace many lines that differ only in figures and node ``names`` by the first of them."""
    return [
        f"{first} (and {counted(len(others), 'similar line')})" if others else first
        for first, *others in _groups(lines, lambda line: _pattern(line, names))
    ]


def summed_token_waits(lines: Iterable[str]) -> list[str]:
    """Replace the status's lines about tokens that cannot move by one line for each reason."""
    others: list[str] = []
    tokens: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for line in lines:
        if wait := _TOKEN_WAIT.match(line):
            tokens[wait[3]][wait[1]] += int(wait[2])
        else:
            others.append(line)
    return others + [
        f"{listed(list(by_node))} cannot give {counted(by_node.total(), 'token')} away: {reason}"
        for reason, by_node in tokens.items()
    ]


def condensed_findings(findings: Iterable[Finding], names: Container[str]) -> list[Finding]:
    """Merge the findings that many of the nodes in ``names`` have in common. The order stays."""

    def likeness(each: Finding) -> Hashable:
        noun, _, name = each.culprit.rpartition(" ")
        if noun not in _PLURALS or name not in names:
            return each
        texts = _pattern(each.evidence, names), _pattern(each.remedy, names)
        return each.code, each.severity, noun, texts

    return [_merged(*group) for group in _groups(dict.fromkeys(findings), likeness)]


def _merged(first: Finding, *others: Finding) -> Finding:
    if not others:
        return first
    noun, _, name = first.culprit.rpartition(" ")
    names = [each.culprit.rpartition(" ")[2] for each in others]
    return first._replace(
        culprit=f"{_PLURALS[noun]} {listed([name, *names])}",
        evidence=f"on {name}, for example: {first.evidence}",
        remedy=f"{first.remedy}; do the same for {listed(names)}",
        nodes=(name, *names),
    )


def _pattern(text: str, names: Container[str]) -> str:
    unnamed = _WORD.sub(lambda word: "" if word[0] in names else word[0], text)
    return _ENDING.sub("", _FIGURE.sub("", unnamed))


def _groups(items: Iterable[T], likeness: Callable[[T], Hashable]) -> list[list[T]]:
    """Group the items that are alike, but only if there are more than `NAMED_MAX` of them."""
    alike: dict[Hashable, list[T]] = {}
    for item in items:
        alike.setdefault(likeness(item), []).append(item)
    groups: list[list[T]] = []
    for group in alike.values():
        groups += [group] if len(group) > NAMED_MAX else [[item] for item in group]
    return groups
