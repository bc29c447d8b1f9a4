"""Keeps track of the damaged parts of a store, describes them, and repairs them if it can.

    damaged part        reads meanwhile                        remedy
    records             the replica is not in sync, unless     the replica bootstraps again, if
                        only known rows are affected           another node has the partition
    secondary index     no replica is in sync                  the index is built again
    change log          no replica is in sync                  the log starts again
    due index           unaffected                             the index is built again
    saved hash trees    unaffected                             the trees are saved again
    other metadata      the replica is not in sync             the replica bootstraps again
    hints               unaffected                             none
    an unknown part     no replica is in sync                  all of the above

A remedy adds and replaces rows, so it cannot repair a malformed page or a damaged key. Damage that
stays leads to a `replacement` of the whole store.

A *part* is one partition of one space of the store, and `WHOLE` stands for an unknown part. A
part's *verdict* is an `Integrity`: `INTACT`, which is false, `BAD_ROWS` if rows fail their
checksums, `DIFFERS` if rows are missing or outdated, or `MALFORMED` if a page or a key is
unreadable. A malformed part may also differ, and then has the effects of both verdicts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from dynamo_py.background.upkeep.index_builder import IndexBuilder
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.scrub import WHOLE, Integrity, StorePart
from dynamo_py.storage.replica.change_log.rows import CHANGES
from dynamo_py.storage.replica.index.index import ENTRIES
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION
from dynamo_py.storage.replica.trees.tree_journal import TREES
from dynamo_py.storage.replica.voting import InSyncReplicas

DESCRIBED_MAX = 10
"""Maximum number of parts that a report describes."""

_INDEX = StorePart(Space.META, ENTRIES)
_CHANGE_LOG = StorePart(Space.META, CHANGES)
_TREES = StorePart(Space.META, TREES)
_PROBLEMS = {
    Integrity.BAD_ROWS: "rows fail their checksums",
    Integrity.DIFFERS: "rows are missing or outdated",
    Integrity.MALFORMED: "a page is malformed",
}

log = get_logger("dynamo_py.scrub.damage")


def description_of(part: StorePart, verdict: Integrity) -> str:
    """Describe the damage of a part, as in ``a page is malformed in the change log``."""
    names = {
        WHOLE: "the store",
        _INDEX: "the secondary index",
        _CHANGE_LOG: "the change log",
        _TREES: "the saved hash trees",
    }
    if part in names:
        name = names[part]
    elif part.space != Space.META:
        name = f"the {Space(part.space).name.lower()} of partition {part.partition}"
    else:
        name = "the due index" if part.partition <= FIRST_PARTITION else "the metadata"
    return f"{_PROBLEMS[verdict]} in {name}"


def is_replica_state(part: StorePart) -> bool:
    """Return whether a part holds a replica's status and Paxos state, which only a start reads."""
    return part.space == Space.META and part.partition >= 0


class KnownDamage:
    """The damage that scrubs have found on this node."""

    def __init__(
        self,
        copies: StoredCopies,
        in_sync_replicas: InSyncReplicas,
        index_builder: IndexBuilder,
        view: Callable[[], ClusterView],
    ) -> None:
        self._copies = copies
        self._replicas = in_sync_replicas
        self.on_replacing = copies.replica.on_replacing_damage
        """Called with the partition before a write or a merge replaces a damaged record."""
        self._index_builder = index_builder
        self._view = view
        self.parts: dict[StorePart, Integrity] = {}
        """The parts that are not intact. Do not change this directly."""
        self._differing = frozenset[StorePart]()
        """The parts that are known to differ, even if their verdict is now `MALFORMED`."""
        self.found_count = 0
        """The number of times that a part was found damaged since the node started."""
        self.repaired: deque[tuple[int, str]] = deque(maxlen=DESCRIBED_MAX)
        """The latest damage that has disappeared, each with the id of the scrub that reports it."""
        self.is_replaceable = False
        """Whether this node replaces its store by itself if the damage stays."""
        self.obstacle = ""
        """The reason why it cannot do so at the moment, or ""."""
        self.quarantine_advice = ""
        """The reason why partitions stay in `quarantine`, with the next step, or ""."""
        self.is_all_distrusted = False
        """Whether even the intact replicas do not count, because the store is being replaced."""
        self._unrepaired = frozenset[StorePart]()
        """The parts that are still damaged after their remedy, on the only replica."""

    @property
    def exists(self) -> bool:
        """Whether there is any damage to report."""
        return bool(self.parts or self.quarantine_advice)

    @property
    def is_malformed(self) -> bool:
        """Whether the store has damage that no write can repair."""
        return Integrity.MALFORMED in self.parts.values()

    @property
    def affects_node_state(self) -> bool:
        """Whether rows about the whole node, such as its roster, may be missing or outdated."""
        return StorePart(Space.META, 0) in self.parts or WHOLE in self._differing

    def set(self, part: StorePart, verdict: Integrity, run: int) -> None:
        """Record the latest verdict about a part. The scrub ``run`` will report a repair."""
        before = self.parts.pop(part, Integrity.INTACT)
        if verdict:
            self.parts[part] = verdict
        if verdict is before:
            return
        self._unrepaired -= {part}
        if verdict > before:
            self.found_count += 1
            log.error("the store is damaged", reason=description_of(part, verdict))
        if verdict is Integrity.DIFFERS:
            self._differing |= {part}
        elif verdict < Integrity.DIFFERS and part in self._differing:
            self._differing -= {part}
            self.repaired.append((run, description_of(part, Integrity.DIFFERS)))
        elif not verdict and part.space == Space.RECORDS:
            # The Merkle tree may list damaged keys that never existed, so build it again.
            self._copies.trees.mark_dirty(part.partition)
        self._distrust()

    def add_lost_writes(self, run: int) -> None:
        """Record that `WHOLE` is malformed, and also differs."""
        self.set(WHOLE, Integrity.MALFORMED, run)
        if WHOLE not in self._differing:
            self._differing |= {WHOLE}
            self._distrust()

    def end_remedy(self, part: StorePart) -> None:
        """Stop advising retries if a part still differs, and no other node can replace it."""
        if self.parts.get(part) is Integrity.DIFFERS and not self._has_other_replicas():
            self._unrepaired |= {part}
            self._distrust()

    def distrust_all(self, *, is_distrusted: bool) -> None:
        """Stop the intact replicas from counting towards quorums too, or undo that."""
        self.is_all_distrusted = is_distrusted
        self._distrust()

    def _distrust(self) -> None:
        """Take the unreliable replicas out of the quorums, and mark those that will stay so."""
        affected = {part: self._unreliable(part, verdict) for part, verdict in self.parts.items()}
        unreliable = frozenset[int]().union(*affected.values())
        # `Replica.unreliable` gets only the lasting cases. A node rebuilds its index and its change
        # log without other replicas, so a request that fails on those can be retried.
        rebuilt = {_INDEX, _CHANGE_LOG} - self._unrepaired
        lasting = (each for part, each in affected.items() if part not in rebuilt)
        self._copies.replica.unreliable = frozenset[int]().union(*lasting)
        everything = range(self._view().ring.partitions)
        self._replicas.distrust(everything if self.is_all_distrusted else unreliable)

    def _unreliable(self, part: StorePart, verdict: Integrity) -> range:
        """Return the partitions whose reads may be wrong without an error."""
        if part in (_INDEX, _CHANGE_LOG, WHOLE) and part in self._differing:
            return range(self._view().ring.partitions)
        belongs_to_replica = part.space == Space.RECORDS or is_replica_state(part)
        # A read notices a bad row itself, but not a row that is missing or unreachable.
        if belongs_to_replica and verdict is not Integrity.BAD_ROWS:
            # This is the part's own partition, or nothing if its number is negative.
            return range(max(0, part.partition), part.partition + 1)
        return range(0)

    def out_of_sync(self) -> frozenset[int]:
        """Return the partitions that cannot be in sync as long as the damage stays."""
        # A malformed store cannot finish any bootstrap.
        partitions = set(self._replicas.incomplete() if self.is_malformed else ())
        for part, verdict in self.parts.items():
            partitions.update(self._unreliable(part, verdict))
        return frozenset(partitions)

    def _has_other_replicas(self) -> bool:
        return len(self._view().route(0).primaries) > 1

    def check_may_move(self) -> None:
        """Raise `Damaged` if a copy of this node's records would hide that some are lost."""
        has_loss = any(
            part.space == Space.RECORDS or self._unreliable(part, verdict)
            for part, verdict in self.parts.items()
        )
        view = self._view()
        # A region is *filled* once it has received all data, and so can replace lost records.
        has_other_region = any(region in view.regions.filled for region in view.remote)
        if has_loss and not (self._has_other_replicas() or has_other_region):
            raise Damaged("it has the only replica of damaged data: run `dyn-cli salvage` first")

    def start_remedy(self, part: StorePart) -> bool:
        """Start to replace the rows of a damaged part. Return False if that is not possible."""
        is_damaged = part in self.parts or WHOLE in self.parts
        assert is_damaged, "S3: a remedy discards only the rows of a damaged part"
        copies = self._copies
        partitions = range(self._view().ring.partitions)
        # If the part belongs to the due index, this is the partition whose keys it lists.
        due_partition = FIRST_PARTITION - part.partition
        if part == WHOLE:
            # Rows cannot repair a malformed page, and lost records need another replica.
            if self.parts[part] is Integrity.MALFORMED or not self._has_other_replicas():
                return False
            for partition in partitions:
                self.start_remedy(StorePart(Space.RECORDS, partition))
            return self.start_remedy(_INDEX) and self.start_remedy(_CHANGE_LOG)
        if part == _INDEX:
            self._index_builder.start_again()
        elif part == _TREES:
            copies.saved_trees.discard_all()
        elif part == _CHANGE_LOG:
            # The new log must start after every time that the damaged log can have issued.
            copies.change_log.clock.skip_lost_promises()
            copies.change_log.start_again()
        elif part.space == Space.META and due_partition in partitions:
            copies.due.rebuild(due_partition)
        elif part.space == Space.RECORDS and part.partition in partitions:
            # Rebuild the Merkle tree, and make the replica bootstrap again.
            copies.trees.mark_dirty(part.partition)
            copies.on_damage(part.partition)
            return self._has_other_replicas()
        else:
            if is_replica_state(part) and part.partition in partitions:
                copies.on_damage(part.partition)  # This restores only the Paxos state.
            return False
        return True

    def can_be_refilled(self, part: StorePart) -> bool:
        """Return whether this node can rebuild the rows of ``part``, or copy them from another."""
        is_derived = part != WHOLE and part.space != Space.RECORDS
        return is_derived or self._has_other_replicas()

    def assert_may_forget(self, part: StorePart) -> None:
        """Check that a scrub may erase the evidence that rows of ``part`` are missing."""
        may_include_records = part == WHOLE or part.space == Space.RECORDS
        is_only_replica = len(self._view().route(0).primaries) <= 1
        assert not (may_include_records and is_only_replica), (
            "S4: the only replica never forgets that it has lost records"
        )

    def descriptions(self) -> list[str]:
        """Describe the damaged parts, starting with the worst."""
        # Among equally bad parts, `WHOLE` comes last because it says the least.
        found = {*self.parts.items(), *((part, Integrity.DIFFERS) for part in self._differing)}
        worst_first = sorted(found, key=lambda each: (-each[1], each[0] == WHOLE, each[0]))
        texts = (description_of(part, verdict) for part, verdict in worst_first)
        lines = list(dict.fromkeys(texts))  # Several parts can have the same description.
        if self.quarantine_advice:
            lines.insert(0, "some writes may exist only in the store that was set aside")
        if len(lines) > DESCRIBED_MAX:
            shown = lines[: DESCRIBED_MAX - 1]
            return [*shown, f"{len(lines) - len(shown)} more parts are damaged"]
        return lines

    def advice(self) -> str:
        """Return the next step for an operator, or "" if nothing is damaged."""
        if self.quarantine_advice or not self.parts:
            return self.quarantine_advice
        if self.is_replaceable and self.obstacle:
            return f"check its disk; the node cannot replace its store yet: {self.obstacle}"
        if self.is_replaceable:
            return "check its disk; the node repairs or replaces its store by itself"
        if self._has_other_replicas():
            return "check its disk, and if the damage stays, start the node on an empty directory"
        return "check its disk, and then run `dyn-cli salvage` or restore a backup"

    def summary(self) -> str:
        """Return one line about all damage, or "" if there is none."""
        if not self.exists:
            return ""
        first, *others = self.descriptions()
        elsewhere = " and elsewhere" if others else ""
        return f"the store is damaged: {first}{elsewhere}; {self.advice()}"
