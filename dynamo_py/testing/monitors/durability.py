"""Checks continuously that acknowledged values are on enough disks, and that no read quorum could
miss them.

Whenever a host's disk changes, the monitor reads the keys on that disk. It then checks three rules
for every acknowledged value that no client has started to replace
(`dynamo_py.testing.workloads.expected_values`):

- The value is on the promised number of disks, as a replica or as a hint, minus the number of
  destroyed disks. So it survives as long as fewer than the promised number are destroyed.
- Unless its put was degraded, fewer than R in-sync primaries are missing the value. So every read
  that R in-sync primaries answer returns it.
- A primary whose disk has lost the value does not count towards read quorums until it has the value
  again.

The rules apply within the put's region, and within every active region after ``w="everywhere"``. If
N changes, the promised number is the smallest majority since the put started.

If the nodes of a machine share its disk, their copies count once, and so do their losses. The
monitor takes the machines from the hosts, so it does not depend on how the nodes count them.

A *voter* is an in-sync primary, whose reply counts towards read quorums. The monitor refers to a
key by its *number*, which is its index in the list of all watched keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from dynamo_py.causality import decode_record
from dynamo_py.node.node import Node
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.ring import partition_of, position_of
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.hints import decode_hint
from dynamo_py.testing.large_clusters import SMALL_NODES_MAX
from dynamo_py.testing.machines.disk import Corrupt
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.monitors.quorums import QuorumHistory, replicas_in
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.workloads.history_workload import HistoryWorkload, write_of
from dynamo_py.wire.keys import routing_key

Held = frozenset[str]
"""The names of the writes whose values one disk holds for one key."""
NOTHING: Held = frozenset()


def check_on_enough_disks(
    expected: Iterable[str], disks: Mapping[str, Held], *, required: int
) -> list[tuple[str, str]]:
    """Return (write, problem) for each expected write that is on fewer than ``required`` disks."""
    found = []
    for write in expected:
        holders = sorted(name for name, held in disks.items() if write in held)
        if len(holders) < required:
            where = f"only on {' '.join(holders)}" if holders else "on no disk"
            found.append((write, f"is {where}, and was promised to be on {required}"))
    return found


def check_every_quorum_finds(
    expected: Iterable[str], voters: Mapping[str, Held], *, answers: int
) -> list[tuple[str, str]]:
    """Return (write, problem) for each expected write that a read quorum could miss.

    ``voters`` maps each in-sync primary to the writes that it holds. A quorum can miss a write if
    at least ``answers`` of these primaries do not have it.
    """
    found = []
    for write in expected:
        missing_on = sorted(name for name, held in voters.items() if write not in held)
        if len(missing_on) >= answers:
            found.append((write, f"would be missed by a read of {' '.join(missing_on)}"))
    return found


def check_voters_have_lost_nothing(
    expected: Iterable[str], voters: Mapping[str, Held], had: Mapping[str, Held]
) -> list[tuple[str, str]]:
    """Return (write, problem) for each expected write that an in-sync primary has lost.

    ``voters`` maps each in-sync primary to the writes that it holds now. Only the primaries in
    ``had`` are checked. It lists all writes that each of their disks has ever held.
    """
    return [
        (write, f"is lost on {name}, which votes all the same")
        for write in expected
        for name, held in had.items()
        if write in held and write not in voters[name]
    ]


class _Key:
    """One key of a workload, with the storage addresses of its record and its hint."""

    def __init__(self, workload: HistoryWorkload, key: str, partitions: int) -> None:
        self.workload = workload
        self.key = key
        self.name = f"{workload.name}: {key}"
        routed = routing_key(workload.name, key)
        self.partition = partition_of(position_of(routed), partitions)
        self.record = (Space.RECORDS, self.partition, routed)
        self.hint = (Space.HINTS, self.partition, routed)


class DurabilityMonitor:
    """Checks the durability of acknowledged values whenever a simulated disk changes."""

    def __init__(
        self,
        sim: Simulation,
        workloads: Iterable[HistoryWorkload],
        *,
        partitions: int,
        shares_disks: bool = False,
    ) -> None:
        """Every request is assumed to use the default R and DW, which is a majority.

        With ``shares_disks``, each machine has one disk. There must then be at least N machines.
        """
        self._shares_disks = shares_disks
        self._sim = sim
        self.quorums = QuorumHistory()
        self._cluster_id = next(iter(sim.nodes.values())).view.cluster_id
        self._keys = [_Key(w, key, partitions) for w in workloads for key in w.keys]
        self._numbers = {(each.workload.name, each.key): n for n, each in enumerate(self._keys)}
        # Indexed by host name and key number: the record and the hint as last read, and the writes
        # that were decoded from them.
        self._rows: dict[tuple[str, int], tuple[bytes | None, bytes | None]] = {}
        self._held: dict[tuple[str, int], Held | None] = {}
        self._had: dict[tuple[str, int], Held] = {}
        """All writes that each disk has ever held for each key."""
        self._corrupted: set[tuple[str, int]] = set()
        """The hosts and keys whose rows were ever unreadable, so that `_had` may lack writes."""
        self._found: list[str] = []
        self._reported: set[tuple[str, str]] = set()
        for host in sim.hosts:
            self._read_disk(host)
        self.quorums.observe(self._members(), sim.now)
        sim.on_disk_change.append(self._on_disk_change)

    def check(self) -> list[str]:
        """Return the violations found since the last call. Each write is reported only once."""
        self._check_keys(range(len(self._keys)))
        found, self._found = self._found, []
        return found

    def partition_of(self, workload: HistoryWorkload, key: str) -> int:
        """Return the partition of a workload's key."""
        return self._keys[self._numbers[workload.name, key]].partition

    def on_disk(self, host: str, workload: HistoryWorkload, key: str) -> Held | None:
        """Return the writes whose values a host's disk holds for a key, or None if corrupt."""
        return self._held.get((host, self._numbers[workload.name, key]), NOTHING)

    def _on_disk_change(self, host: Host) -> None:
        """Reread a host's disk, and check the keys in its region.

        In a large cluster, only the keys that concern this host are checked.
        """
        self._read_disk(host)
        numbers = range(len(self._keys))
        if len(self._sim.hosts) <= SMALL_NODES_MAX:
            self._check_keys(numbers, host.region)
            return
        concerned = [number for number in numbers if self._concerns(host, number)]
        if concerned:
            self._check_keys(concerned, host.region)

    def _concerns(self, host: Host, number: int) -> bool:
        """Return whether a host has ever stored a key, or has a replica of its partition."""
        node, partition = host.node, self._keys[number].partition
        is_held = node is not None and node.in_sync_replicas.is_held(partition)
        return is_held or (host.name, number) in self._rows

    def _read_disk(self, host: Host) -> None:
        """Decode the rows that have changed on a host's disk."""
        rows = host.rows.synced
        for number, key in enumerate(self._keys):
            host_and_key = host.name, number
            record, hint = rows.get(key.record), rows.get(key.hint)
            old_record, old_hint = self._rows.get(host_and_key, (None, None))
            # Comparing identities is enough, because a write replaces the row's object.
            if record is old_record and hint is old_hint:
                continue
            held = _decoded(record, hint)
            self._rows[host_and_key] = record, hint
            self._held[host_and_key] = held
            if held is None:
                self._corrupted.add(host_and_key)
            self._had[host_and_key] = self._had.get(host_and_key, NOTHING) | (held or NOTHING)

    def _check_keys(self, numbers: Sequence[int], changed: str | None = None) -> None:
        """Check keys in the region whose disk has ``changed``, or in all regions."""
        members = self._members()
        self.quorums.observe(members, self._sim.now)
        for region in self.quorums.active:
            if changed in (None, region):
                self._check_region(numbers, region, members.get(region, []))

    def _check_region(self, numbers: Sequence[int], region: str, members: list[Node]) -> None:
        """Check the three rules of the module's docstring for some keys in one region.

        The first rule applies to all puts of this region. The other two apply only to the puts that
        reads in this region must see, which ``promised_to_reads`` collects.
        """
        hosts = [host for host in self._sim.hosts if host.region == region]
        damaged = [host for host in hosts if host.has_lost]
        disk_by_host = {host.name: self._disk_of(host) for host in hosts if not host.is_retired}
        for number in numbers:
            key = self._keys[number]
            expected = key.workload.expected.of(key.key)
            if not expected:
                continue
            disks: dict[str, Held] = {}
            for name, disk in disk_by_host.items():
                if held := self._held.get((name, number)):
                    disks[disk] = disks.get(disk, NOTHING) | held
            promised_to_reads = []
            for write in expected:
                put = key.workload.writes[write]
                if put.is_promised_in(region):
                    promised_to_reads.append(write)
                elif put.region != region:
                    continue  # Only the put's own region has promised to store it.
                # The put was stored on a majority, and each damaged disk may have been one of
                # these.
                lost_disks = self._count_losses(damaged, number, write)
                required = self.quorums.least(region, put.began_s) - lost_disks
                self._report(key, check_on_enough_disks([write], disks, required=required))
            # Finding the voters is expensive, and usually every primary has every value.
            if promised_to_reads and self._is_missing_on_a_primary(
                number, promised_to_reads, members
            ):
                self._check_quorums(number, key, promised_to_reads, members)

    def _count_losses(self, damaged: Sequence[Host], number: int, write: str) -> int:
        """Return the number of copies of a write that the ``damaged`` hosts may have lost.

        Most runs with shared disks wipe one early. It counts only if it may have held the write,
        because a single copy would otherwise pass for the rest of the run.
        """
        if not self._shares_disks:
            return len(damaged)
        machines = {
            host.server
            for host in damaged
            if write in self._had.get((host.name, number), NOTHING)
            or (host.name, number) in self._corrupted
        }
        return len(machines)

    def _disk_of(self, host: Host) -> str:
        return host.server if self._shares_disks else host.name

    def _is_missing_on_a_primary(
        self, number: int, expected: Sequence[str], members: Iterable[Node]
    ) -> bool:
        """Return whether a member that is a primary of a key lacks one of the expected writes."""
        partition = self._keys[number].partition
        for node in members:
            held = self._held.get((node.config.name, number)) or NOTHING
            if not held.issuperset(expected) and node.view.is_primary(partition, node.view.me):
                return True
        return False

    def _members(self) -> dict[str, list[Node]]:
        """Return the running nodes that belong to the simulation's original cluster, by region.

        A node that lost its disk may have founded a second cluster, in which it forms a quorum
        alone.
        """
        members: dict[str, list[Node]] = {}
        for host in self._sim.hosts:
            if host.node is not None and host.node.view.cluster_id == self._cluster_id:
                members.setdefault(host.region, []).append(host.node)
        return members

    def _check_quorums(
        self, number: int, key: _Key, expected: Iterable[str], members: Iterable[Node]
    ) -> None:
        """Report the ``expected`` writes that a quorum could miss, or that a voter has lost."""
        for (_, quorum), voters in self._voters(number, key, members).items():
            self._report(key, check_every_quorum_finds(expected, voters, answers=quorum))
            # All writes that each voter with a damaged disk has ever held.
            had = {
                host.name: self._had.get((host.name, number), NOTHING)
                for host in self._sim.hosts
                if host.has_lost and host.name in voters
            }
            self._report(key, check_voters_have_lost_nothing(expected, voters, had))

    def _voters(
        self, number: int, key: _Key, members: Iterable[Node]
    ) -> dict[tuple[int, int], dict[str, Held]]:
        """Return the key's in-sync primaries among ``members``, with the writes that each holds.

        During a membership change, nodes may disagree on the partition's primaries. So the result
        has one group for each opinion, keyed by (digest of the placement, size of a majority).
        """
        by_placement: dict[tuple[int, int], dict[str, Held]] = {}
        for node in members:
            view = node.view
            if not view.is_primary(key.partition, view.me):
                continue
            held = self._held.get((node.config.name, number), NOTHING)
            # A node that cannot read its row does not count towards the quorum.
            if held is not None and node.in_sync_replicas.is_voting(key.partition):
                placement = view.placement.digest(key.partition), majority(replicas_in(view))
                by_placement.setdefault(placement, {})[node.config.name] = held
        return by_placement

    def _report(self, key: _Key, violations: Iterable[tuple[str, str]]) -> None:
        for write, what in violations:
            if (key.name, write) not in self._reported:
                self._reported.add((key.name, write))
                self._found.append(f"{key.name}: at {self._sim.now:.3f} s {write} {what}")


def _decoded(record: bytes | None, hint: bytes | None) -> Held | None:
    """Return the writes whose values are in a record or a hint, or None if either is corrupt."""
    if isinstance(record, Corrupt) or isinstance(hint, Corrupt):
        return None
    records = [] if record is None else [record]
    if hint is not None:
        records.append(decode_hint(hint).record)
    return frozenset(
        write_of(sibling.value)
        for encoded in records
        for sibling in decode_record(encoded).siblings
        if sibling.value is not None
    )
