"""Certificates that expire, and nodes that are not protected."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, critical_if
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import with_runbook
from dynamo_py.wire.client.vitals import Concern, ExpiringCertificate
from dynamo_py.wire.reasons import compat

URGENT_S = 7 * 86_400
"""A node's certificate is critical this long before it expires, as in the shipped alerts."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about security."""
    yield from _certificates(found)
    # A node is exposed if anyone on the network can use it.
    exposed = {
        name: concern
        for name, vitals in found.vitals_of.items()
        if (concern := compat.exposure_of(vitals))
    }
    if exposed:
        yield exposure(found.machines.named(list(exposed)), next(iter(exposed.values())))
    problems: defaultdict[str, list[str]] = defaultdict(list)
    for name, vitals in found.vitals_of.items():
        for problem in vitals.security:
            problems[problem].append(name)
    for problem, names in problems.items():
        remedy = f"correct the files in security.directory on {found.machines.listed(names)}"
        yield Finding(Code.INSECURE, Severity.WARNING, found.machines.named(names), problem, remedy)


def exposure(culprit: str, concern: Concern) -> Finding:
    """Return the finding for nodes that anyone can use, given the warning of one of them."""
    remedy = with_runbook("restrict access to this cluster", "Enabling TLS on a running cluster")
    return Finding(Code.INSECURE, Severity.WARNING, culprit, concern.problem, remedy)


def _certificates(found: Situation) -> Iterator[Finding]:
    """Yield one finding for each certificate, however many nodes report it."""
    # For each subject and kind of certificate, the report of each node.
    alike: defaultdict[tuple[str, bool], dict[str, ExpiringCertificate]] = defaultdict(dict)
    for name, vitals in found.vitals_of.items():
        for each in vitals.certificates:
            is_of_node = bool(each.file)  # Otherwise a client has presented it.
            alike[each.subject, is_of_node][name] = each
    for (subject, is_of_node), by_node in alike.items():
        first = min(by_node.values(), key=lambda each: each.left_s)
        culprit = found.machines.named(list(by_node)) if is_of_node else f"user {subject}"
        concern = compat.expiry_of(first)
        # The advice quotes the subject for a shell, and must survive the escaping of backticks.
        advice = concern.advice
        if "`" in subject:
            advice = advice.replace(quoted(subject), quoted(subject, also_escaped="`"))
        yield Finding(
            Code.CERTIFICATE_EXPIRING,
            critical_if(is_of_node and first.left_s < URGENT_S),
            culprit,
            concern.problem,
            f"replace the certificate of {culprit}: {advice}",
            tuple(name for name, each in by_node.items() if is_of_node and each.left_s <= 0),
        )
