"""Changes of members: how operators stage and commit them, and which are refused.

Each function takes the member map and returns newer entries for it, or raises `WrongState`. A
staged change is stored in the entry of its member (`MemberEntry.staged`), so all nodes get to know
it, and it moves no token. A commit gives each such member the state that was staged for it:

    joining -> member <-> leaving -> removed       from each also straight to removed

Two sides of a network split may both commit changes. When their maps are merged, a committed state
is never undone by a change that was staged or cleared on the other side: the state further along
wins. Only a node that knows that a member is leaving can make it a member again, and counts that.

Invariant: a staged change alters neither `claimants` nor `owners_for_claim`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from dynamo_py import ring
from dynamo_py.cluster.maps.members import (
    JOINING,
    LEAVING,
    MEMBER,
    REMOVED,
    MemberMap,
    is_called,
    zone_of,
)
from dynamo_py.errors import WrongState
from dynamo_py.wire.peer.membership import MemberEntry

_PRESENT_STATE = {MEMBER: "is a member", LEAVING: "is leaving", REMOVED: "is removed"}
_STAGED_STATE = {MEMBER: "join", LEAVING: "leave", REMOVED: "be removed"}


class StateRequest(NamedTuple):
    """An operator's request to bring the member called ``node`` to ``state``."""

    state: str
    """`MEMBER` (it joins, or is not to leave after all), `LEAVING` or `REMOVED`."""
    node: str
    successor: str = ""
    """The name of the node that takes a removed one's place; empty: the others share its tokens."""


class MemberStatus(NamedTuple):
    """What a member has just reported."""

    is_up: bool
    """Whether it is not believed to be down."""
    incomplete: int | None
    """How many of its copies may not vote yet; None if it did not answer."""


# --- who should own tokens, by the committed states ----------------------------------------------


def claimants(members: MemberMap) -> dict[bytes, ring.Claimant]:
    """The nodes that should own tokens."""
    machines = members.machines
    return {
        entry.node: ring.Claimant(entry.weight, zone_of(entry), machines.get(entry.node, ""))
        for entry in members.present
        if entry.state == MEMBER
    }


def owners_for_claim(owners: Sequence[bytes], members: MemberMap) -> tuple[bytes, ...]:
    """The ``owners`` by token that `ring.claim` starts from: successors in place of removed nodes.

    A removed node without a successor stays. It is no claimant, so `ring.claim` takes its tokens as
    free.
    """
    successors = {node: _last_successor(node, members) for node in dict.fromkeys(owners)}
    return tuple(successors[owner] for owner in owners)


def _last_successor(node: bytes, members: MemberMap) -> bytes:
    """The node that has ``node``'s place now, after one or more replacements; else ``node``."""
    passed = [node]
    while True:
        entry = members.get(passed[-1])
        if entry is None or entry.state != REMOVED or not entry.successor:
            return passed[-1]
        if entry.successor in passed:
            return node  # Each was replaced by the other, on two sides of a network split.
        passed.append(entry.successor)


# --- staging and committing ----------------------------------------------------------------------


def stage(members: MemberMap, change: StateRequest) -> list[MemberEntry]:
    """The entries that stage ``change``.

    Raises `WrongState` if there is no such node, or if it is in that state already.
    """
    entry = _present(members, change.node)
    if entry.state == JOINING and change.state == LEAVING:
        change = change._replace(state=REMOVED)  # It has nothing to give away.
    successor = b""
    entries = []
    if change.successor:
        successor_entry = _successor(members, entry, change.successor)
        successor = successor_entry.node
        if successor_entry.state == JOINING:
            entries.append(_next(successor_entry, staged=MEMBER))
    _refuse_no_change(entry, change.state, successor)
    return [_next(entry, staged=change.state, successor=successor), *entries]


def commit(entries: Iterable[MemberEntry]) -> list[MemberEntry]:
    """The entries that bring every member with a staged state to that state."""
    return [_committed(entry) for entry in entries if entry.staged]


def _committed(entry: MemberEntry) -> MemberEntry:
    is_taken_back = entry.state == LEAVING and entry.staged == MEMBER
    taken_back = entry.taken_back + is_taken_back
    return _next(entry, state=entry.staged, staged="", taken_back=taken_back)


def clear(members: MemberMap) -> list[MemberEntry]:
    """The entries that discard all staged changes.

    Nodes that wait to join are removed: they own nothing, and nobody lets them in any more.
    """
    return [
        _next(entry, state=REMOVED if entry.state == JOINING else entry.state, staged="")
        for entry in members.present
        if entry.staged or entry.state == JOINING
    ]


def after_commit(members: MemberMap) -> MemberMap:
    """The map as it would be with all staged changes committed."""
    return members.merged(commit(members.present))


def is_done(members: MemberMap, change: StateRequest, *, is_staged: bool) -> bool:
    """Whether ``change`` was made already (or, with ``is_staged``, staged): it may be repeated."""
    entries = [
        entry
        for entry in members.entries
        if is_called(entry, change.node) and _has_successor(entry, change.successor, members)
    ]
    return any(
        entry.state == change.state or (is_staged and entry.staged == change.state)
        for entry in entries
    )


def _has_successor(entry: MemberEntry, name: str, members: MemberMap) -> bool:
    successor = members.get(entry.successor)
    return not name if successor is None else is_called(successor, name)


def _next(entry: MemberEntry, **fields: str | bytes | int) -> MemberEntry:
    return entry._replace(version=entry.version + 1, **fields)  # type: ignore[arg-type]


# --- changes in words ----------------------------------------------------------------------------


def staged_changes(members: MemberMap) -> list[str]:
    """The staged changes, a line each, by the nodes' names."""
    return [
        _in_words(entry, entry.staged, members)
        for entry in sorted(members.present, key=lambda entry: entry.name)
        if entry.staged
    ]


def staged_waits(members: MemberMap) -> list[str]:
    """The staged changes as lines of the cluster's status, with the command that commits them."""
    waits = []
    for entry in sorted(members.present, key=lambda entry: entry.name):
        if entry.staged:
            is_replaced = entry.staged == REMOVED and entry.successor
            to = "be replaced" if is_replaced else _STAGED_STATE.get(entry.staged, entry.staged)
            waits.append(f"{entry.name} is staged to {to}: `dyn-cli cluster plan`, then `commit`")
    return waits


def differences(before: MemberMap, after: MemberMap) -> list[str]:
    """The changes from ``before`` to ``after``, a line each, by the nodes' names."""
    lines = []
    for entry in sorted(after.entries, key=lambda entry: entry.name):
        was = before.get(entry.node)
        if was is None or was.state != entry.state:
            lines.append(_in_words(entry, entry.state, after))
        elif entry.staged and was != entry:
            lines.append(f"staged: {_in_words(entry, entry.staged, after)}")
        elif was.staged and not entry.staged:
            lines.append(f"not staged any more: {_in_words(was, was.staged, after)}")
    return lines


def _in_words(entry: MemberEntry, state: str, members: MemberMap) -> str:
    if state == REMOVED and entry.successor:
        successor = members.get(entry.successor)
        name = successor.name if successor else entry.successor.hex()
        return f"{entry.name} is replaced by {name}"
    does = {MEMBER: "joins", LEAVING: "leaves", REMOVED: "is removed"}
    return f"{entry.name} {does.get(state, state)}"


# --- refused because it is impossible ------------------------------------------------------------


def _present(members: MemberMap, name: str) -> MemberEntry:
    entry = members.named(name)
    if entry is None:
        known = ", ".join(sorted(each.name for each in members.present))
        raise WrongState(f"the cluster has no node {name!r}: its nodes are {known}")
    return entry


def _successor(members: MemberMap, entry: MemberEntry, name: str) -> MemberEntry:
    successor = _present(members, name)
    if successor.node == entry.node:
        raise WrongState(f"{name} cannot replace itself: start a new node, of another name")
    if successor.state == LEAVING or successor.staged in (LEAVING, REMOVED):
        raise WrongState(f"{name} cannot replace {entry.name}: it is to leave the cluster itself")
    if successor.weight == 0:
        raise WrongState(f"{name} cannot replace {entry.name}: its weight is 0, it takes no tokens")
    return successor


def _refuse_no_change(entry: MemberEntry, state: str, successor: bytes) -> None:
    name = entry.name
    if entry.state == state:
        raise WrongState(f"{name} {_PRESENT_STATE[state]} already")
    if (entry.staged, entry.successor) == (state, successor) and entry.state != JOINING:
        raise WrongState(f"{name} is staged to {_STAGED_STATE[state]} already")


def refuse_no_holders(after: MemberMap) -> None:
    """Raise `WrongState` if no member would be left to hold data: `--force` does not help."""
    if not _holders(after):
        raise WrongState("no member would be left to hold data")


def refuse_survivors(before: MemberMap, after: MemberMap, is_up: Callable[[bytes], bool]) -> None:
    """Raise `WrongState` if a member that is up would be removed: `--force` does not help.

    For a cluster most of whose members are down: what the others hold may be the last copies.
    """
    for entry in before.present:
        if entry.state != JOINING and after.is_removed(entry.node) and is_up(entry.node):
            raise WrongState(
                f"{entry.name} is up, and may have the last copies of some keys, since most members"
                " are down: start those, or remove them first"
            )


# --- refused because it may lose data ------------------------------------------------------------


def refuse_unsafe(
    before: MemberMap,
    after: MemberMap,
    *,
    replicas: int,
    status: Mapping[bytes, MemberStatus],
    is_commit: bool = True,
) -> None:
    """Raise `WrongState` if going from ``before`` to ``after`` may lose data.

    ``replicas`` is N; ``status`` is that of the members of ``before``. With ``is_commit`` False,
    reasons that may have passed by the time of the commit do not count.
    """
    removed = [e for e in before.present if e.state != JOINING and after.is_removed(e.node)]
    _refuse_too_few(before, after, replicas)
    if len(removed) > replicas // 2:
        raise WrongState(
            f"{_listed(removed)} may have the only copies of some writes, since {replicas} replicas"
            " are kept: start them if that is possible, or remove fewer at a time; --force gives"
            " these writes up"
        )
    for entry in after.present:
        _refuse_leaving_while_down(before, entry, status)
    for entry in removed:
        if entry.node in status and status[entry.node].is_up:
            raise WrongState(
                f"{entry.name} is up: let it leave, which saves what it holds; --force removes it"
                " without that"
            )
    if removed and is_commit:
        _refuse_while_incomplete(before, after, status, removed)


def _refuse_too_few(before: MemberMap, after: MemberMap, replicas: int) -> None:
    left, were = len(_holders(after)), len(_holders(before))
    if left < replicas and left < were:
        raise WrongState(
            f"{left} {'member' if left == 1 else 'members'} would be left, and {replicas} replicas"
            " are to be kept: let another node join first, or --force"
        )


def _refuse_leaving_while_down(
    before: MemberMap, entry: MemberEntry, status: Mapping[bytes, MemberStatus]
) -> None:
    was = before.get(entry.node)
    is_new = entry.state == LEAVING and (was is None or was.state != LEAVING)
    if is_new and entry.node in status and not status[entry.node].is_up:
        raise WrongState(
            f"{entry.name} is down, and cannot give its data away: start it again, or remove it"
            " if its disk is lost"
        )


def _refuse_while_incomplete(
    before: MemberMap,
    after: MemberMap,
    status: Mapping[bytes, MemberStatus],
    removed: Sequence[MemberEntry],
) -> None:
    """Raise if a member that stays may need data of a removed one to complete its copies."""
    for entry in before.present:
        if entry.state == JOINING or after.is_removed(entry.node):
            continue
        incomplete = status[entry.node].incomplete if entry.node in status else None
        if incomplete is None:
            raise WrongState(
                f"{entry.name} does not answer, and may need data of {_listed(removed)}: wait until"
                " it answers, or --force"
            )
        if incomplete:
            raise WrongState(
                f"{entry.name} has {incomplete} incomplete"
                f" {'copy' if incomplete == 1 else 'copies'}, and may need data of"
                f" {_listed(removed)}: wait until it has none; --force if it waits for that data"
                " alone"
            )


def _holders(members: MemberMap) -> list[MemberEntry]:
    """The members that hold data, or will."""
    return [entry for entry in members.present if entry.state == MEMBER and entry.weight]


def _listed(entries: Sequence[MemberEntry]) -> str:
    return ", ".join(sorted(entry.name for entry in entries))
