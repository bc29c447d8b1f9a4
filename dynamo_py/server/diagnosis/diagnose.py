"""Applies all rules to a situation, and keeps only the causes."""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.server.diagnosis.findings import BAD_LINKS, BAD_STORES, Code, Finding
from dynamo_py.server.diagnosis.markup import lines
from dynamo_py.server.diagnosis.rules import (
    addresses,
    client_hosts,
    clients,
    data,
    disks,
    instability,
    large_values,
    links,
    members,
    outages,
    progress,
    security,
    settings,
    suffering,
)
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import listed

_RULES = (
    disks.findings,
    outages.findings,
    members.findings,
    instability.findings,
    addresses.findings,
    links.findings,
    client_hosts.findings,
    progress.findings,
    data.findings,
    clients.findings,
    large_values.findings,
    security.findings,
    settings.findings,
)
_OUTAGES = {*BAD_STORES, Code.NODE_DOWN, Code.CERTIFICATE_REJECTED, Code.BROKEN_LINK}
_BAD_PORTS = {Code.FILE_LIMIT, Code.NODE_PAUSES, Code.CERTIFICATE_EXPIRING}
_HOT_SPOTS = {Code.HOT_KEY, Code.CONTENDED_KEY, Code.HOT_GROUP}

_CAUSES = {
    Code.STUCK_CHANGE: {*_OUTAGES, Code.DUPLICATE_NAME},
    Code.PURGE_BACKLOG: {*_OUTAGES, Code.STUCK_CHANGE, Code.REGION_BEHIND},
    Code.REPLICAS_DIFFER: {*_OUTAGES, Code.STUCK_CHANGE},
    Code.NOT_SERVING: {*_OUTAGES, Code.NODE_DRAINED},
    Code.NO_MAJORITY: {*BAD_STORES, Code.NOT_SERVING, Code.STUCK_CHANGE},
    Code.NOT_EXAMINED: {*BAD_LINKS, Code.CERTIFICATE_REJECTED},
    Code.NODE_BUSY: {*_HOT_SPOTS, Code.NOISY_CLIENT, Code.TOMBSTONE_SCANS, Code.LARGE_VALUES},
    Code.NODE_FLAPPING: {*BAD_LINKS, Code.NODE_PAUSES, Code.LARGE_VALUES},
    Code.UNUSABLE_ADDRESS: {*_OUTAGES, *BAD_LINKS, *_BAD_PORTS},
}
"""The causes that hide each symptom. If a symptom lists nodes, its causes must cover them all."""


def diagnose(found: Situation) -> list[Finding]:
    """Return the findings, worst first. Ignored findings are included, but hide nothing."""
    findings = [finding for rule in _RULES for finding in rule(found)]
    visible = list(filter(found.can_explain, findings))
    causes = [each for each in findings if not _is_explained(each, visible)]
    causes = suffering.with_symptoms([_with_waiting_work(each, found) for each in causes], found)
    return [each.rendered() for each in sorted(causes, key=lambda each: each.rank)]


def _with_waiting_work(cause: Finding, found: Situation) -> Finding:
    """Add the work that an outage holds up, because the findings about that work are hidden."""
    if cause.code in _OUTAGES and (waiting := progress.waiting_work(found, cause.nodes)):
        return cause._replace(evidence=lines(cause.evidence, f"this holds up {listed(waiting)}"))
    return cause


def _is_explained(symptom: Finding, findings: Sequence[Finding]) -> bool:
    if symptom.code not in _CAUSES:
        return False
    causes = [each for each in findings if each.code in _CAUSES[symptom.code]]
    return bool(causes) and {node for each in causes for node in each.nodes} >= {*symptom.nodes}
