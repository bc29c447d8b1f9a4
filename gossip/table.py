"""The table of all members that a node knows, including the node itself.

Invariants:

- The table has at most ``members_max`` members, and always contains this node.
- ``summary`` is the XOR of the fingerprints of all members. Two tables with equal summaries are
  equal, unless the 63-bit hashes collide.
- When a member is removed from the table, its incarnation is kept. Otherwise, nodes that still list
  the member as down or left would keep adding it back.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator

from .members import Member, State, fingerprint


class MemberTable:
    """Member records by node id, with incrementally updated counts, fingerprints and peer list."""

    def __init__(self, me: Member, *, members_max: int) -> None:
        self._own_node = me.node
        self._members_max = members_max
        self._members: dict[bytes, Member] = {}
        self._changed_at: dict[bytes, float] = {}
        """The time at which each member entered its current state."""
        self._fingerprints: dict[bytes, int] = {}
        self._forgotten: dict[bytes, int] = {}
        self._counts: Counter[State] = Counter()
        self._peers: list[Member] | None = None
        self._nodes: list[bytes] | None = None
        self._peer_positions: dict[bytes, int] = {}
        self.summary = 0
        self.put(me, now=0.0)

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    @property
    def me(self) -> Member:
        """This node's own record."""
        return self._members[self._own_node]

    @property
    def is_full(self) -> bool:
        """Whether a member must be removed before a new member can be added."""
        return len(self._members) >= self._members_max

    def get(self, node: bytes) -> Member | None:
        """Return the member with this node id, or None if it is unknown."""
        return self._members.get(node)

    def fingerprint(self, node: bytes) -> int:
        """Return the fingerprint (a hash of the record) of a known member. O(1)."""
        return self._fingerprints[node]

    def count(self, state: State) -> int:
        """Return the number of members in ``state``. O(1)."""
        return self._counts[state]

    @property
    def live_count(self) -> int:
        """The number of members that are alive or suspect, including this node. O(1)."""
        return self._counts[State.ALIVE] + self._counts[State.SUSPECT]

    def peers(self) -> list[Member]:
        """Return the other members that are alive or suspect. Do not modify the result.

        O(1), except that the first call after a peer was added or removed takes O(n).
        """
        if self._peers is None:
            self._peers = self._find_peers()
            self._peer_positions = {peer.node: at for at, peer in enumerate(self._peers)}
        return self._peers

    def nodes(self) -> list[bytes]:
        """Return the sorted ids of all members. Do not modify the result, which is cached."""
        if self._nodes is None:
            self._nodes = sorted(self._members)
        return self._nodes

    def snapshot(self) -> tuple[Member, ...]:
        """Return all members, ordered by node id. O(n)."""
        return tuple(map(self._members.__getitem__, self.nodes()))

    def peer_at(self, address: str) -> Member | None:
        """Return the live peer that has this address, or None. O(n)."""
        return next((peer for peer in self.peers() if peer.address == address), None)

    def put(self, member: Member, *, now: float) -> None:
        """Add a record, or replace the existing record of the same node. O(1)."""
        assert member.node in self._members or not self.is_full
        before = self._members.get(member.node)
        if before is None:
            self._nodes = None
        else:
            self._counts[before.state] -= 1
            # XOR is its own inverse, so this removes the old fingerprint from the summary.
            self.summary ^= self._fingerprints[member.node]
        if before is None or before.state is not member.state:
            self._changed_at[member.node] = now
        self._members[member.node] = member
        self._fingerprints[member.node] = fingerprint(member)
        self._counts[member.state] += 1
        self.summary ^= self._fingerprints[member.node]
        self._forgotten.pop(member.node, None)
        self._update_peers(before, member)

    def forget(self, node: bytes) -> Member:
        """Remove a member that is down or has left, and return its last record. O(1)."""
        member = self._members.pop(node)
        assert not member.is_live
        self._nodes = None
        self._counts[member.state] -= 1
        self.summary ^= self._fingerprints.pop(node)
        del self._changed_at[node]
        # Keep the incarnation for `is_forgotten`. If too many are kept, drop the oldest.
        self._forgotten[node] = member.incarnation
        if len(self._forgotten) > self._members_max:
            del self._forgotten[next(iter(self._forgotten))]
        return member

    def drop_forgotten(self, nodes: Container[bytes]) -> None:
        """Discard the kept incarnations of ``nodes``, because the caller rejects their records."""
        self._forgotten = {node: at for node, at in self._forgotten.items() if node not in nodes}

    def is_forgotten(self, member: Member) -> bool:
        """Return whether this record must be ignored, because its member was already removed.

        A record still counts if its state is alive or its incarnation is higher than the last known
        incarnation.
        """
        incarnation = self._forgotten.get(member.node)
        return (
            incarnation is not None
            and member.state is not State.ALIVE
            and member.incarnation <= incarnation
        )

    def gone_before(self, moment: float) -> list[bytes]:
        """Return the nodes that went down or left no later than ``moment``, earliest first.
        O(n)."""
        gone = [
            (self._changed_at[member.node], member.node)
            for member in self._members.values()
            if not member.is_live
            and member.node != self._own_node
            and self._changed_at[member.node] <= moment
        ]
        return [node for _, node in sorted(gone)]

    def _find_peers(self) -> list[Member]:
        members = self._members.values()
        return [member for member in members if member.is_live and member.node != self._own_node]

    def _update_peers(self, before: Member | None, after: Member) -> None:
        """Keep the cached list of `peers` up to date, or discard it if its members change."""
        if self._peers is None or after.node == self._own_node:
            return
        was_live = before is not None and before.is_live
        if was_live and after.is_live:
            # The fast path for suspicions, refutations and payloads, which are nearly all the
            # changes in a large cluster.
            self._peers[self._peer_positions[after.node]] = after
        elif was_live or after.is_live:
            self._peers = None

    def _check(self) -> None:
        """Assert the invariants listed in the module docstring."""
        assert self._own_node in self._members
        assert len(self._members) <= self._members_max
        assert len(self._forgotten) <= self._members_max
        assert not self._forgotten.keys() & self._members.keys()
        assert self._members.keys() == self._changed_at.keys() == self._fingerprints.keys()
        summary = 0
        for node, member in self._members.items():
            assert member.node == node
            assert self._fingerprints[node] == fingerprint(member)
            summary ^= self._fingerprints[node]
        assert summary == self.summary
        assert self._nodes in (None, sorted(self._members))
        assert self._peers in (None, self._find_peers())
        counts = Counter(member.state for member in self._members.values())
        assert all(counts[state] == self._counts[state] for state in State)
