"""Stages one membership change for all nodes of a machine. No I/O.

A machine has no entry of its own in the cluster state. Its change is a set of ordinary member
entries that are checked, stored and announced together, so members of older releases follow it too.
Nodes that already have the requested state are skipped, which makes a request safe to repeat.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import cycle

from dynamo_py.cluster.changes.staging import StateRequest, machine_of, stage
from dynamo_py.cluster.maps.members import JOINING, MEMBER, REMOVED, MemberMap
from dynamo_py.errors import WrongState
from dynamo_py.runtime.observability.shell import command
from dynamo_py.wire.machine_names import MachineName, find_machine
from dynamo_py.wire.peer.membership import MemberEntry


def members_on(members: MemberMap, name: str) -> list[MemberEntry]:
    """Return the members on the machine called ``name``. See `find_machine` for the errors."""
    machines = {entry: _machine(members, entry) for entry in members.present}
    found = find_machine(machines.values(), name)
    return _in_order(entry for entry, machine in machines.items() if machine == found)


def stage_departure(members: MemberMap, name: str, state: str) -> list[MemberEntry]:
    """Return the entries that stage ``state``, `LEAVING` or `REMOVED`, for a whole machine."""
    departing = [entry for entry in _remaining_on(members, name) if entry.state != state]
    return _stage_all(members, [StateRequest(state, entry.node.hex()) for entry in departing])


def stage_replacement(members: MemberMap, old: str, new: str) -> list[MemberEntry]:
    """Return the entries that stage the removal of machine ``old``, and the join of ``new``.

    The nodes are paired in order. If ``new`` has fewer nodes, some succeed several old nodes. If it
    has more, the others join without a predecessor. The claim then evens out their shares.
    """
    dead = _remaining_on(members, old)
    new_nodes = _replacement_nodes(members, dead or _ever_on(members, old), new)
    waiting = [entry for entry in new_nodes if entry.state == JOINING and entry.staged != REMOVED]
    # An earlier request may have replaced some or all of the nodes.
    earlier = {entry.successor for entry in _ever_on(members, old) if entry.state == REMOVED}
    if earlier.isdisjoint(entry.node for entry in new_nodes):
        if not dead:
            raise WrongState(f"machine {old} is removed already, and {new} has not replaced it")
        if not waiting and all(entry.state == JOINING for entry in dead):
            raise WrongState(f"machine {old} waits to join: name the dead machine first")
        if not waiting:
            raise WrongState(
                f"no node of machine {new} waits to join: start a new machine with --stage; if"
                f" {old} is lost, {command('cluster remove --machine', old)} needs no new machine"
            )
    # If every weight is 0, `stage` explains why the first node cannot be a successor.
    successors = [entry for entry in new_nodes if entry.weight] or new_nodes
    successors.sort(key=lambda entry: entry.node in earlier)
    requests = [StateRequest(MEMBER, entry.node.hex()) for entry in waiting]
    for entry, successor in zip(dead, cycle(successors)):
        requests.append(StateRequest(REMOVED, entry.node.hex(), successor.name))
    return _stage_all(members, requests)


def _replacement_nodes(members: MemberMap, old: list[MemberEntry], name: str) -> list[MemberEntry]:
    """Return the members on machine ``name``, which must be in the region of the ``old`` nodes."""
    replaced = _machine(members, old[0])
    if replaced.is_called(name):
        raise WrongState(f"machine {name} cannot replace itself: give the new one another name")
    found = [e for e in _ever_on(members, name) if e.state != REMOVED and e.region == old[0].region]
    if not found:
        raise WrongState(
            f"region {replaced.region} has no machine {name!r}: start it with --stage, and wait"
            " until `dyn-cli cluster status` shows its nodes"
        )
    return _in_order(found)


def _stage_all(members: MemberMap, requests: Iterable[StateRequest]) -> list[MemberEntry]:
    """Return one entry for each member that the requests affect, even if it is staged already."""
    staged = (stage(members, request, may_be_staged=True) for request in requests)
    return list({entry.node: entry for entries in staged for entry in entries}.values())


def _remaining_on(members: MemberMap, name: str) -> list[MemberEntry]:
    """Like `members_on`, but return [] for a machine whose nodes have all been removed."""
    is_gone = {entry.state for entry in _ever_on(members, name)} == {REMOVED}
    return [] if is_gone else members_on(members, name)


def _ever_on(members: MemberMap, name: str) -> list[MemberEntry]:
    return [entry for entry in members.entries if _machine(members, entry).is_called(name)]


def _machine(members: MemberMap, entry: MemberEntry) -> MachineName:
    return MachineName(members.regions[entry.region].name, machine_of(entry))


def _in_order(entries: Iterable[MemberEntry]) -> list[MemberEntry]:
    """Sort nodes in the order of their processes, in which ``a-2`` comes before ``a-10``."""
    return sorted(entries, key=lambda entry: (len(entry.name), entry.name))
