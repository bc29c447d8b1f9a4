"""Groups the members by machine, so that a report can name a machine instead of all its nodes.

Only a machine with several nodes is ever named. A node that is alone on its machine keeps its name.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dynamo_py.server.diagnosis.words import listed, nodes_named
from dynamo_py.wire.client.cluster import NodeStatus


class MachineStatus:
    """One machine, with the status of each of its nodes."""

    def __init__(self, nodes: Sequence[NodeStatus], is_ambiguous: bool) -> None:
        """``is_ambiguous`` says that another region has a machine of the same name."""
        self.nodes = nodes
        self.names = list(dict.fromkeys(node.name for node in nodes))
        self.name = nodes[0].machine or nodes[0].name
        self.is_shared = len(self.names) > 1
        self.title = f"{nodes[0].region}/{self.name}" if is_ambiguous else self.name
        """The machine's name as the option ``--machine`` takes it."""
        self.label = f"machine {self.title}" if self.is_shared else self.names[0]
        """The machine's name in a sentence."""

    @property
    def state(self) -> str:
        """The state of all its nodes, or the worst state of some, such as ``partly down``."""
        states = {node.state for node in self.nodes}
        worst = next((each for each in ("down", "suspect", "drained") if each in states), "up")
        return worst if len(states) == 1 else f"partly {worst}"

    def as_json(self) -> dict[str, object]:
        """Return the machine's totals. The stats are None unless a node has reported them."""
        reporting = [node for node in self.nodes if node.keys >= 0]
        return {
            "name": self.name,
            "region": self.nodes[0].region,
            "state": self.state,
            "nodes": [node.name for node in self.nodes],
            "up": sum(node.state != "down" for node in self.nodes),
            "tokens": sum(node.tokens for node in self.nodes),
            **{
                stat: sum(getattr(node, stat) for node in reporting) if reporting else None
                for stat in ("bytes", "keys", "hints")
            },
        }


class Split(NamedTuple):
    """Some nodes, divided into whole machines of several nodes and the remaining nodes."""

    machines: list[MachineStatus]
    nodes: list[str]


class Machines:
    """The machines of a cluster."""

    def __init__(self, nodes: Iterable[NodeStatus]) -> None:
        groups: dict[tuple[str, str], list[NodeStatus]] = {}
        for node in nodes:
            groups.setdefault((node.region, node.machine or node.name), []).append(node)
        uses = Counter(name for _, name in groups)
        self.all = [MachineStatus(group, uses[name] > 1) for (_, name), group in groups.items()]
        self.shared = [each for each in self.all if each.is_shared]
        """The machines with several nodes."""
        self.of = {name: each for each in self.all for name in each.names}
        """The machine of each member, by the member's name."""
        self.names = {*self.of, *(each.title for each in self.shared)}
        """The names of all nodes and machines."""

    def hosting(self, names: Iterable[str]) -> list[MachineStatus]:
        """Return the machines that run any of these nodes."""
        return list(dict.fromkeys(self.of[name] for name in names if name in self.of))

    def outage_of(self, name: str) -> str:
        """Return the label of the node's machine if that is down, and otherwise ``name``."""
        machine = self.of.get(name)
        return machine.label if machine and machine.state == "down" else name

    def split(self, names: Sequence[str]) -> Split:
        """Find the machines whose nodes are all among ``names``."""
        given = set(names)
        whole = [each for each in self.hosting(names) if each.is_shared and given >= {*each.names}]
        covered = {name for each in whole for name in each.names}
        return Split(whole, [name for name in names if name not in covered])

    def labels(self, names: Sequence[str]) -> list[str]:
        """Return ``names``, with the nodes of each whole machine replaced by its label."""
        machines, nodes = self.split(names)
        return [*(each.label for each in machines), *nodes]

    def listed(self, names: Sequence[str]) -> str:
        """Format nodes for a sentence, such as ``machine a and b-2``."""
        return listed(self.labels(names))

    def services(self, names: Sequence[str]) -> str:
        """Name the services of these nodes, such as ``n1`` or ``the service on machine a``."""
        hosts = self.hosting(names)
        labels = listed([each.label for each in hosts])
        return f"the service on {labels}" if any(each.is_shared for each in hosts) else labels

    def subject(self, names: Sequence[str], singular: str, plural: str) -> str:
        """Format nodes with the matching form of a verb, such as ``machine a is``."""
        labels = self.labels(names)
        return f"{listed(labels)} {plural if labels[1:] else singular}"

    def named(self, names: Sequence[str]) -> str:
        """Name nodes as the culprit of a finding, such as ``machine a and node b-2``."""
        machines, nodes = self.split(names)
        noun = "machines" if machines[1:] else "machine"
        parts = [f"{noun} {listed([each.title for each in machines])}"] if machines else []
        return " and ".join([*parts, nodes_named(nodes)] if nodes else parts)
