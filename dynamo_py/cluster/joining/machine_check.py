"""Checks that a joining node's settings name the machine that the node really runs on. No I/O.

A node's machine comes only from its settings, because nothing else survives the loss of a disk.
The evidence is the ids in the data directories of the node's server, and the names of its nodes.

A node that fails a check waits instead of exiting. Its sisters then keep serving under systemd,
and a sister that is joining concurrently can still supply the missing evidence.
"""

from __future__ import annotations

from dynamo_py.cluster.maps.members import MemberMap, zone_of
from dynamo_py.errors import NodeUnavailable
from dynamo_py.wire.peer.membership import Join, MemberEntry


def check_machine(members: MemberMap, join: Join, entry: MemberEntry) -> None:
    """Raise `NodeUnavailable` if one server would count as two machines, or two servers as one.

    ``entry`` is the sender's new entry. A readmitted node needs no check, because it keeps its
    entry, and so changes no placement.
    """
    if reason := _conflict(members, join, entry):
        raise NodeUnavailable(reason, outcome="not_applied")


def _conflict(members: MemberMap, join: Join, entry: MemberEntry) -> str:
    machine = join.machine or join.name
    machines = {e: e.machine or e.name for e in members.present if e.region == entry.region}
    on_server = [each for each in machines if each.node in join.sisters]
    if not on_server and join.has_default_machine and machine in machines.values():
        return (
            f"the cluster already has a machine {machine}, and none of its nodes was started"
            f" together with node {join.name}: give this server another `name`, or set"
            f' machine = "{machine}" if it really is that machine'
        )
    by_name = [e for e in machines if e.name in join.sister_names and e not in on_server]
    reason = _mismatch(join, entry, {each: machines[each] for each in on_server + by_name})
    # A name alone does not tell a lost disk from a node of another server.
    if reason and by_name:
        names = " or ".join(sorted(each.name for each in by_name))
        return (
            f"if the member {names} runs on another server, its name clashes with a node of this"
            f" server: give the newer server another `name`. Otherwise, {reason}"
        )
    return reason


def _mismatch(join: Join, entry: MemberEntry, on_server: dict[MemberEntry, str]) -> str:
    """Compare the new node with the members on its server, which map to their machines."""
    if not on_server:
        return ""
    if len(set(on_server.values())) > 1:
        listed = ", ".join(sorted(f"{each.name} on {on_server[each]}" for each in on_server))
        return (
            f"the server of node {join.name} counts as several machines ({listed}): set `machine`"
            " to one of them, take the other machines' nodes out with `dyn-cli cluster leave` or"
            " `remove`, and empty their directories"
        )
    machine = join.machine or join.name
    member, joined_as = next(iter(on_server.items()))
    if machine != joined_as:
        return (
            f"node {join.name} would join as machine {machine}, but its server has joined as"
            f' machine {joined_as}: set machine = "{joined_as}" and restart'
        )
    # Placement spreads over zones first, so a machine in two zones could get two replicas of a key.
    if zone_of(entry) not in map(zone_of, on_server):
        return (
            f"node {join.name} would join in zone {zone_of(entry)}, but its server is in zone"
            f' {zone_of(member)}: set zone = "{member.zone}" and restart'
        )
    return ""
