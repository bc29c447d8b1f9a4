"""Checks that each entry of the ownership table is on its author's disk before other nodes learn of
it.

If an author loses an entry in a crash, it may create the same version again with a different owner.
So the author must store the entry before any other node does. Normally, the author is the token's
owner according to the previous entry.

An entry that starts a new term takes over a token of a dead node, and any member may be its author.
For such entries, the monitor can check only that some disk has stored them at some time.
"""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.cluster.maps.regions import FIRST
from dynamo_py.cluster.state import KEY, decode_row
from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import Space
from dynamo_py.testing.machines.disk import Corrupt
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.peer.membership import Table, TableEntry

_ROW = (Space.META, 0, KEY)


class OwnershipMonitor:
    """Records which ownership entries have been stored, and checks which disk stored each first."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._rows: dict[str, bytes] = {}
        self._stored: set[TableEntry] = set()
        """All entries that have ever been on any disk."""
        self._owners: dict[tuple[str, int, int, int], set[bytes]] = {}
        """The owners in the stored entries, by region, token, term and version."""
        self._found: list[str] = []
        for host in sim.hosts:
            self._read_disk(host)
        self._found.clear()  # It is not known which disk got these entries first.
        sim.on_disk_change.append(self._read_disk)

    def check(self) -> list[str]:
        """Return the violations found since the last call, including entries that a node knows
        although no disk has ever stored them."""
        found, self._found = self._found, []
        for node in self._sim.nodes.values():
            for placement in (node.view.placement, *node.view.remote.values()):
                for entry in placement.table.entries:
                    # Term 0 and version 0 mean that the token has never changed hands.
                    is_initial = not entry.term and not entry.version
                    if entry not in self._stored and not is_initial:
                        found.append(
                            f"{node.config.name} knows that {node.view.name_of(entry.owner)} owns"
                            f" token {entry.token} by version {entry.version}, which no disk has"
                            " had"
                        )
        return found

    def _read_disk(self, host: Host) -> None:
        """Check the cluster state on a host's disk, if its row is readable and has changed."""
        row = host.rows.synced.get(_ROW)
        if row is None or isinstance(row, Corrupt) or row is self._rows.get(host.name):
            return
        self._rows[host.name] = row
        with suppress(StorageError):  # The node cannot read this row either.
            self._add(host.config.name, decode_row(row))

    def _add(self, host: str, table: Table) -> None:
        """Record the new entries of a table that ``host`` has stored.

        A new entry is a violation unless ``host`` is its author, which is the token's owner in the
        previous version. If that version is unknown, the author cannot be checked.
        """
        names = {member.node: member.name for member in table.members}
        # ``entries`` is the first region's ring, and ``rings`` has those of the later regions.
        rings = {FIRST: table.entries, **table.rings}
        entries = [(region, entry) for region, ring in rings.items() for entry in ring]
        for region, entry in entries:
            if entry in self._stored:
                continue
            previous_version = (region, entry.token, entry.term, entry.version - 1)
            previous_owners = self._owners.get(previous_version, set())
            authors = [names.get(owner, "") for owner in sorted(previous_owners)]
            if authors and host not in authors:
                self._found.append(
                    f"{host} has stored that {names.get(entry.owner)} owns token {entry.token}"
                    f" by version {entry.version}, before {' or '.join(authors)} has"
                )
            self._stored.add(entry)
            token_version = (region, entry.token, entry.term, entry.version)
            self._owners.setdefault(token_version, set()).add(entry.owner)
