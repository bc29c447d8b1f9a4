"""How a request names a machine. Clients and nodes follow the same rule."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from dynamo_py.errors import WrongState
from dynamo_py.wire.client.cluster import NodeStatus, Status


class MachineName(NamedTuple):
    """Identifies a machine. Machines in different regions may have the same name."""

    region: str
    """The name of the region."""
    name: str

    def __str__(self) -> str:
        return f"{self.region}/{self.name}"

    def is_called(self, name: str) -> bool:
        """Return whether ``name`` is this machine's ``NAME`` or ``REGION/NAME``."""
        return name in (self.name, str(self))


def find_machine(machines: Collection[MachineName], name: str) -> MachineName:
    """Return the machine called ``name``. Raises `WrongState` unless there is exactly one."""
    found = sorted({each for each in machines if each.is_called(name)})
    if not found:
        known = ", ".join(sorted({each.name for each in machines}))
        raise WrongState(f"the cluster has no machine {name!r}: its machines are {known}")
    if len(found) > 1:
        choices = " or ".join(map(str, found))
        raise WrongState(f"{len(found)} machines are called {name}: give {choices} instead")
    return found[0]


def nodes_on(status: Status, name: str) -> list[NodeStatus]:
    """Return the nodes on the machine called ``name``. See `find_machine` for the errors."""
    machines = [MachineName(node.region, node.machine or node.name) for node in status.nodes]
    found = find_machine(machines, name)
    return [node for node, machine in zip(status.nodes, machines, strict=True) if machine == found]
