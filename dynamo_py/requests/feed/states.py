"""Reads the current state of changed keys, so that no later read can return an older state.

An ordinary get may return a write that only one replica has, and the next get may miss that
replica. A feed would then show an older state after a newer one. So if fewer than a majority of the
replicas have a key's merged record, it is written back before it is shown (Attiya et al. 1995).
As for a write, a majority on a single machine is not enough.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from dynamo_py.causality import decode_record, encode_record
from dynamo_py.causality.siblings import merge_all
from dynamo_py.errors import Damaged
from dynamo_py.requests.coordinator.replicas.cuts import (
    CutLost,
    can_choose,
    check_released,
    is_on_majority,
    proposal_in_cut,
)
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.feed.rounds import Rounds
from dynamo_py.storage.engine import KeyAddress
from dynamo_py.wire.keys import SEPARATOR, text_or_bytes
from dynamo_py.wire.peer.change_log import ReadStates, StoredStates
from dynamo_py.wire.peer.replicas import ReplicaAcks, ReplicaPut, ReplicaPuts


class States(NamedTuple):
    """The states of the first keys that were requested."""

    records: list[bytes | None]
    failed: set[int]
    """The partitions that had no majority. Their records must not be shown."""
    unconfirmed: dict[bytes, bytes]
    """The proposals among the records of a cut that may not have been chosen, by key."""


class _Unsettled(NamedTuple):
    """A merged record that is not on a majority yet."""

    put: ReplicaPut
    behind: list[bytes]
    """The in-sync replicas that lack the record."""
    holders: list[bytes]
    """The in-sync replicas that have it."""


async def read_states(
    rounds: Rounds, keys: Sequence[KeyAddress], size_bytes: int, cut: bytes
) -> States:
    """Return the records of ``keys``, or of as many of the first keys as fit ``size_bytes``.

    The records of a ``cut`` are never written back, because that could revive a deleted value.
    Raises `CutLost` if too few replicas hold the cut.
    """
    view, digest = rounds.view, rounds.view.placement.digest
    wanted: defaultdict[bytes, list[KeyAddress]] = defaultdict(list)
    for address in keys:
        for node in view.route(address[0]).primaries:
            wanted[node].append(address)
    requests = {
        # Converting the addresses to a dict leaves each partition once.
        node: ReadStates(addresses, [(at, digest(at)) for at in dict(addresses)], size_bytes, cut)
        for node, addresses in wanted.items()
    }
    replies = await rounds.ask(requests, StoredStates)
    merger = _Merger(rounds, wanted, replies)
    records: list[bytes | None] = []
    for address in keys:
        # Stop at the first key that some reply lacks, but always return at least one record.
        if records and (address in merger.ends or size_bytes <= 0):
            break
        records.append(merger.record_at_cut(address) if cut else merger.record_of(address))
        size_bytes -= len(address[1]) + len(records[-1] or b"")
    if cut:
        check_released(cut, zip((key for _, key in keys), records, strict=False))
    failed = merger.failed | await _write_back(rounds, merger.unsettled)
    return States(records, failed, merger.unconfirmed)


class _Merger:
    """Merges the replicas' records, and collects the results that a majority does not have."""

    def __init__(
        self,
        rounds: Rounds,
        wanted: dict[bytes, list[KeyAddress]],
        replies: dict[bytes, StoredStates],
    ) -> None:
        self._view = rounds.view
        self._copies: defaultdict[KeyAddress, dict[bytes, bytes | None]] = defaultdict(dict)
        self._unfit: defaultdict[int, set[bytes]] = defaultdict(set)
        self._proposed: defaultdict[KeyAddress, dict[bytes, bytes]] = defaultdict(dict)
        self._damaged: list[KeyAddress] = []
        self.ends: set[KeyAddress] = set()
        """The first key that did not fit into each reply."""
        self.failed: set[int] = set()
        self.unsettled: list[_Unsettled] = []
        self.unconfirmed: dict[bytes, bytes] = {}
        for node, reply in replies.items():
            keys = wanted[node]
            for address, record in zip(keys, reply.records, strict=False):
                self._copies[address][node] = record
            for at, proposal in reply.proposed:
                self._proposed[keys[at]][node] = proposal
            for at in reply.damaged:
                del self._copies[keys[at]][node]
                self._damaged.append(keys[at])
            for partition in reply.unfit:
                self._unfit[partition].add(node)
            if len(reply.records) < len(keys):
                self.ends.add(keys[len(reply.records)])

    def record_at_cut(self, address: KeyAddress) -> bytes | None:
        """Return the merged record of a key's snapshots. Raises `CutLost`.

        If too few replicas have answered, add the partition to `failed`.
        """
        partition, key = address
        copies = self._copies[address]
        machines = self._view.route(partition).machines
        primaries = len(machines.primaries)
        if len(copies) < majority(primaries):
            self.failed.add(partition)
            return None
        # A node is `unfit` if it has no complete snapshot of the partition.
        counted = copies.keys() - self._unfit[partition]
        if len(counted) < majority(primaries):
            raise CutLost
        found = list(copies.values())
        # Include a strong key's pending proposal if its write may have been acknowledged.
        if proposed := self._proposed.get(address):
            newest = {node: proposed.get(node, copies[node]) for node in counted}
            proposal = proposal_in_cut(proposed.values(), newest, machines)
            found.append(proposal)
            # Paxos may not have chosen it, so the caller has to confirm it.
            if proposal is not None and not is_on_majority(proposal, newest, machines):
                self.unconfirmed[key] = proposal
        distinct = [each for each in dict.fromkeys(found) if each is not None]
        if len(distinct) > 1:
            return encode_record(merge_all(map(decode_record, distinct)))
        return distinct[0] if distinct else None

    def record_of(self, address: KeyAddress) -> bytes | None:
        """Return the merged record of a key. Raises `Damaged` if all its replicas are damaged.

        If too few in-sync replicas have answered, add the partition to `failed`. If the merged
        record is not on a majority, add it to `unsettled`, so that it is written back.
        """
        partition, key = address
        copies, route = self._copies[address], self._view.route(partition)
        in_sync = copies.keys() - self._unfit[partition] if self._unfit else copies.keys()
        if not can_choose(in_sync, route.machines):
            if self._damaged.count(address) == len(route.primaries):
                name = text_or_bytes(key.partition(SEPARATOR)[2])
                raise Damaged(f"every replica of {name!r} is damaged: write the key again")
            self.failed.add(partition)
            return None
        first, *others = copies.values()
        # In the usual case, all replicas have the same bytes, and nothing has to be decoded.
        if others.count(first) == len(others):
            return first
        decoded = {node: decode_record(copy) for node, copy in copies.items() if copy is not None}
        merged = merge_all(decoded.values())
        encoded = encode_record(merged)
        behind = sorted(node for node in in_sync if decoded.get(node) != merged)
        holders = [node for node in in_sync if node not in behind]
        if not can_choose(holders, route.machines):
            put = ReplicaPut(partition, key, route.placement_digest, encoded, is_repair=True)
            self.unsettled.append(_Unsettled(put, behind, holders))
        return encoded


async def _write_back(rounds: Rounds, unsettled: Sequence[_Unsettled]) -> set[int]:
    """Send the records to the replicas that lack them. Return the partitions where that failed."""
    if not unsettled:
        return set()
    puts: defaultdict[bytes, list[ReplicaPut]] = defaultdict(list)
    for each in unsettled:
        for node in each.behind:
            puts[node].append(each.put)
    acks = await rounds.ask({node: ReplicaPuts(its) for node, its in puts.items()}, ReplicaAcks)
    # A replica that is not in sync (`non_voting`) does not count towards the majority.
    unfit = {(node, puts[node][at].partition) for node in acks for at in acks[node].non_voting}
    failed = set()
    for put, behind, holders in unsettled:
        stored = [node for node in behind if node in acks and (node, put.partition) not in unfit]
        if not can_choose([*holders, *stored], rounds.view.route(put.partition).machines):
            failed.add(put.partition)
    return failed
