"""Running nodes that clients cannot use at the address that the nodes advertise."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from dynamo_py.diagnosis.findings import Code, Finding, Severity
from dynamo_py.diagnosis.markup import code, without_code
from dynamo_py.diagnosis.shared_faults import Affected, by_machine
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.wire.client.cluster import NodeStatus


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about the nodes' client addresses."""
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
                f"{node.name} runs, but a client cannot use it at {node.address}:"
                f" {without_code(reason)}",
                f"check {code('advertise')} and {code('server.client_connections_max')} of"
                f" {subject.name}, and test its client port with {code('nc -vz HOST PORT')}",
                (node.name,),
            )

    yield from by_machine(found, unusable)
