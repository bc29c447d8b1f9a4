"""Running nodes whose advertised address does not work, or is slow."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from statistics import median

from dynamo_py.server.diagnosis.contacts import RUNBOOK, Contacts
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.markup import code, lines, without_code
from dynamo_py.server.diagnosis.shared_faults import Affected, by_machine
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import with_runbook
from dynamo_py.wire.client.cluster import NodeStatus
from dynamo_py.wire.reasons.kinds import Cause

SLOW_MS, SLOW_FACTOR = 200, 4
"""A client address is slow if a round trip takes both this long, and this many times the median
of the other machines."""
LAGS_PER_ROUND_TRIP = 4
"""An allowance for the turns of a node's event loop that a request may need."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the nodes' addresses."""
    users: defaultdict[str, set[str]] = defaultdict(set)
    for node in found.local:
        if node.address and node.name in found.vitals_of:
            users[node.address].add(node.name)
    shared = {address: sorted(names) for address, names in users.items() if len(names) > 1}
    for address, names in shared.items():
        subject = found.machines.listed(names)
        yield Finding(
            Code.UNUSABLE_ADDRESS,
            Severity.WARNING,
            found.machines.named(names),
            f"{subject} advertise the same client address {address}",
            f"restart {subject} with a different {code('advertise')} address for each node",
        )

    def unusable(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
        reason = found.unusable.get(node.name)
        if reason and node.name in found.vitals_of and node.address not in shared:
            yield Finding(
                Code.UNUSABLE_ADDRESS,
                Severity.WARNING,
                subject.culprit,
                f"{node.name} runs, but from this machine, its client address {node.address} fails:"
                f" {without_code(reason)}",
                with_runbook(f"try {node.address} from a client's machine", RUNBOOK),
                (node.name,),
            )

    # These links work only because the nodes remember each other's IP addresses.
    contacts = Contacts(found, lambda name, peer: peer not in found.vitals_of[name].unreachable)
    if contacts.cause == Cause.NAME_UNRESOLVED:
        names, sentence = sorted({each.peer for each in contacts.all}), ""
        if len(found.machines.hosting(contacts.observers)) < len(found.machines.hosting(names)):
            names, sentence = contacts.observers, "DNS lookups fail on {}"
        culprit, evidence = found.machines.named(names), lines(*contacts.evidence())
        kind, remedy = Code.UNUSABLE_ADDRESS, contacts.remedy()
        yield Finding(kind, Severity.WARNING, culprit, evidence, remedy, sentence=sentence)
    yield from by_machine(found, unusable, _slow)


def _slow(node: NodeStatus, subject: Affected, found: Situation) -> Iterator[Finding]:
    trips_ms, vitals = found.round_trips_ms, found.vitals_of.get(node.name)
    own = found.machines.of[node.name].names
    others_ms = [trip_ms for name, trip_ms in trips_ms.items() if name not in own]
    if node.name not in trips_ms or vitals is None or not others_ms:
        return
    network_ms = trips_ms[node.name] - LAGS_PER_ROUND_TRIP * vitals.lag_ms
    if network_ms >= max(SLOW_MS, SLOW_FACTOR * median(others_ms)):
        yield Finding(
            Code.UNUSABLE_ADDRESS,
            Severity.WARNING,
            subject.culprit,
            f"a client's round trip to {node.name} at {node.address} takes"
            f" {trips_ms[node.name]:,} ms, but {median(others_ms):,.0f} ms to other nodes",
            f"trace the path from a client's machine to {node.address} with {code('mtr')}",
            (node.name,),
        )
