"""This node's copy of each key, and the hints that it keeps for other nodes.

Knows nothing of the ring, of other nodes or of quorums: the caller has decided that this node holds
the record. A change reads the copy, merges, and hands the new copy to the store in one plain
function, so that no other change comes between. The store shows it to the next reader at once, and
reports its commit later.

Invariants: a stored copy descends from the one that it replaces, apart from what `Replica.collect`
removes; a dot is issued against the very copy into which its write goes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import msgspec

from dynamo_py.causality import (
    EMPTY,
    HybridClock,
    Minter,
    Record,
    decode_outline,
    decode_record,
    encode_record,
    has_fields,
)
from dynamo_py.config import (
    HINT_BYTES_MAX,
)
from dynamo_py.errors import (
    Damaged,
    DynamoError,
    without_frames,
)
from dynamo_py.replica.conflicts import Conflicts
from dynamo_py.replica.hints import Hints
from dynamo_py.replica.store import OnCommit, RowStore
from dynamo_py.replica.tombstones.collection_candidates import is_gone_at, trimmed
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.replica.write_mirror import WriteMirror
from dynamo_py.replica.writes import RecordMaker, Write, Written
from dynamo_py.runtime.process_limits import refusal_of
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.engine import ALL_KEYS, KeyRange, RowChange, RowPage, Space
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.peer.replicas import ReplicaPut

LOOKED_UP_TOGETHER = 8
"""Of so many keys the store is asked at once which it has at all."""

Place = tuple[int, bytes]
"""The partition of a key, and the key."""

OnChange = Callable[[int, bytes, bytes | None, bytes | None, int], None]
"""Called with partition, key, the copy's bytes before and after a change, and the digest of those
before; 0 if it is not known."""
OnRecord = Callable[[int, bytes, Record | None], None]
"""Called with partition, key, and the record after a change; None if the copy is gone."""
Derive = Callable[[bytes, bytes | None, bytes | None], Sequence[RowChange]]
"""Returns what else to store with a key's record that replaces another one."""


class _Copy(msgspec.Struct, frozen=True, gc=False):
    """The copy of a key before and after a change."""

    partition: int
    key: bytes
    held: bytes | None
    """The bytes that were read."""
    record: Record
    encoded: bytes
    """The bytes of `record`."""
    held_digest: int
    """The digest of `held`; 0 if it is not known."""


class Replica:
    """The copies and the hints of one node. Belongs to the event loop's thread."""

    def __init__(
        self,
        store: RowStore,
        minter: Minter,
        clock: HybridClock,
        *,
        wall_ms: Callable[[], int],
        on_damage: Callable[[int], None],
        on_change: OnChange,
        on_record: OnRecord,
        derive: Derive,
        hint_bytes_max: int = HINT_BYTES_MAX,
        before_fields: Callable[[], None],
    ) -> None:
        """``on_damage`` is called with the partition of each damaged record that is read.

        ``on_change``, and then ``on_record``, is called for each change of a copy, in their order,
        once readers see it. ``before_fields`` is called before a record with named fields is
        stored; what it raises refuses the record.
        """
        self._store = store
        self._minter = minter
        self._wall_ms = wall_ms
        self._on_damage = on_damage
        self._before_fields = before_fields
        self._on_change = on_change
        self._on_record = on_record
        self._derive = derive
        self.on_strong: Subscribers[[int, bytes, bytes | None, bytes | None]] = Subscribers()
        """Called with partition, key, and the bytes before and after a strong copy has changed."""
        self.mirror = WriteMirror()
        self.records = RecordMaker(
            minter,
            clock,
            wall_ms=wall_ms,
            before_fields=before_fields,
            may_hold_hints=lambda: self.hints.may_hold_any,
        )
        self.hints: Hints = Hints(
            store, wall_ms=wall_ms, bytes_max=hint_bytes_max, on_dropped=self.records.note_loss
        )
        self.conflicts = Conflicts()

    # --- reading -------------------------------------------------------------------------------

    def get(self, partition: int, key: bytes) -> bytes | None:
        """The copy's bytes, or None; raises `Damaged`."""
        try:
            return self._store.get(Space.RECORDS, partition, key)
        except Damaged:
            self._on_damage(partition)
            raise

    def read(self, partition: int, key: bytes) -> tuple[bytes | None, tuple[bytes, ...]]:
        """Copy and hint merged, and the nodes for which the hint is kept."""
        copy = self.get(partition, key)
        hint = self.hints.get_or_nothing(partition, key)
        if hint is None:
            return copy, ()
        if copy is None:
            return hint.record, hint.targets
        merged = decode_record(copy).merge(decode_record(hint.record))
        return encode_record(merged), hint.targets

    def report_damage(self, partition: int) -> None:
        """Note that something was lost that this node had stored about ``partition``."""
        self._on_damage(partition)

    def scan(
        self, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> RowPage:
        """A page of copies in key order."""
        page = self._store.scan(Space.RECORDS, partition, start, limit, within)
        if page.damaged_keys:
            self._on_damage(partition)
        return page

    # --- writing -------------------------------------------------------------------------------

    def write(
        self,
        writes: Sequence[tuple[int, bytes, Write]],
        on_commit: OnCommit,
        *,
        hinted_for: bytes | None = None,
    ) -> Sequence[Written | DynamoError]:
        """Issue a dot for each client's write, given with its place, and store the new records.

        Returns what became of each: one that is refused keeps no other from being stored.
        ``on_commit`` is called once, when all that were stored are committed; never if none was.
        With ``hinted_for`` the records go into hints for that node, since this one is no primary.

        A write that this node has already gets no second dot. `TooManySiblings` refuses one that is
        no tombstone, `DeadlineExceeded` one repeated so late that nothing shows whether it
        happened, `Damaged` one that replaces what this node holds, if that is damaged. Raises what
        the store raises; then nothing was written.
        """
        held = self._copies([(partition, key) for partition, key, _ in writes])
        if (
            hinted_for is None
            and len(held) == len(writes)
            and not any(held.values())
            and not self.hints.may_hold_any
            and all(write.is_plain for _, _, write in writes)
        ):
            first = self.records.first(writes)  # New keys come by the million.
            copies = [
                _Copy(partition, key, None, written.record, written.encoded, 0)
                for (partition, key, _), written in zip(writes, first, strict=True)
            ]
            self._store_copies(copies, on_commit)
            return first
        outcomes: list[Written | DynamoError] = []
        changes: list[_Copy] = []
        for partition, key, write in writes:
            place = partition, key
            try:
                if write.context is None and place not in held:
                    raise Damaged("the copy that this write would replace is damaged")
                copy = held.get(place)
                hint = self.hints.get_or_nothing(partition, key)
                kept = None if hint is None else hint.record
                written = self.records.after(partition, key, copy, write, kept)
                record, encoded = written.record, written.encoded
                if hinted_for is not None:
                    self.hints.keep(partition, key, record, encoded, target=hinted_for)
            except (DynamoError, MemoryError) as error:
                outcomes.append(without_frames(refusal_of(error)))
                continue
            outcomes.append(written)
            if hinted_for is None:
                held[place] = encoded
                changes.append(_Copy(partition, key, copy, record, encoded, written.base))
        if any(isinstance(each, Written) for each in outcomes):
            self._store_copies(changes, on_commit)
        return outcomes

    def _copies(self, places: Sequence[Place]) -> dict[Place, bytes | None]:
        """What this node holds of each key. A damaged copy is lost, and missing here."""
        found: dict[Place, bytes | None] = dict.fromkeys(places)
        wanted: Sequence[Place] = list(found)
        if len(wanted) >= LOOKED_UP_TOGETHER:
            wanted = self._possibly_stored(wanted)
        for place in wanted:
            try:
                found[place] = self.get(*place)
            except Damaged:
                self.records.note_loss(place[0])
                del found[place]
        return found

    def _possibly_stored(self, places: Sequence[Place]) -> Sequence[Place]:
        """``places`` without keys that have no copy, where so many share a partition."""
        if len(places) < LOOKED_UP_TOGETHER * len({partition for partition, _ in places}):
            return places
        keys: dict[int, list[bytes]] = {}
        for partition, key in places:
            keys.setdefault(partition, []).append(key)
        stored = {partition: self.stored_among(partition, each) for partition, each in keys.items()}
        return [place for place in places if place[1] in stored[place[0]]]

    def merge(
        self, records: Sequence[ReplicaPut], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Merge each record from elsewhere into its copy, or into the hint for ``hinted_for``.

        A record that was made from this very copy, its ``base``, replaces it without a merge.

        ``on_commit`` is called once, when all is committed, also if nothing had to change; with
        ``durable`` after an fsync, whatever the durability. None is as for `RowStore.submit`.
        Raises `ProtocolError` for bytes that are no record, and what the store raises;
        ``on_commit`` is not called then.
        """
        copies = [(put.partition, put.key) for put in records if put.hinted_for is None]
        held = self._copies(copies)
        changes = []
        for put in records:
            partition, key, encoded = put.partition, put.key, put.record
            if has_fields(encoded):
                self._before_fields()
            if put.hinted_for is not None:
                record = decode_record(encoded)
                self.hints.keep(partition, key, record, encoded, target=put.hinted_for)
                continue
            place = partition, key
            change = _merged(partition, key, held.get(place), encoded, put.base)
            held[place] = change.encoded
            changes.append(change)
        self._store_copies(changes, on_commit, durable=durable)

    def stored_among(self, partition: int, keys: Sequence[bytes]) -> Collection[bytes]:
        """Those of ``keys`` that may have a copy: none of the others has one.

        Of few keys these are all, since it costs less to read them one by one.
        """
        if len(keys) < LOOKED_UP_TOGETHER:
            return keys
        return self._store.stored_among(Space.RECORDS, partition, keys)

    def _store_copies(
        self, copies: Sequence[_Copy], on_commit: OnCommit | None, *, durable: bool = False
    ) -> None:
        """Replace copies as they were read by those after a change.

        ``on_commit`` waits for hints, too, that were handed to the store before.
        """
        changes = []
        changed = []
        for copy in copies:
            if copy.held == copy.encoded:
                durable = True  # The copy may not be committed yet: `on_commit` waits for that.
            else:
                changes.append(RowChange(Space.RECORDS, copy.partition, copy.key, copy.encoded))
                changes += self._derive(copy.key, copy.held, copy.encoded)
                changed.append(copy)
        written = ((copy.partition, copy.key, copy.encoded) for copy in copies)
        mirrored = self.mirror.mirrored(written, on_commit or _ignore)
        if mirrored:
            on_commit = mirrored.on_commit
        self._store.submit(changes, on_commit, durable=durable)
        if mirrored:
            mirrored.send()  # What the store refuses must not happen elsewhere.
        for copy in changed:
            partition, key, record = copy.partition, copy.key, copy.record
            self._on_change(partition, key, copy.held, copy.encoded, copy.held_digest)
            if key.startswith(STRONG_KEYS):
                self.on_strong(partition, key, copy.held, copy.encoded)
            self._on_record(partition, key, record)
            if len(record.siblings) > 1 or self.conflicts.values:
                self.conflicts.note(key, record)

    def collect(self, partition: int, key: bytes, digest: int, *, is_dropped: bool) -> bool:
        """Drop or trim the copy if its digest still is ``digest``; returns whether that was done.

        Only for a collector that has shown that no member holds anything older. A copy is not
        dropped while it has a value by this node's clock. Raises what the store raises.
        """
        held = self.copy_or_nothing(partition, key)
        if held is None or digest_of(key, held) != digest:
            return False
        record = decode_record(held)
        if is_dropped and not is_gone_at(record, self._wall_ms()):
            return False
        after = None if is_dropped else trimmed(record)
        if after is record:
            return False
        encoded = None if after is None else encode_record(after)
        change = RowChange(Space.RECORDS, partition, key, encoded)
        self._store.submit((change, *self._derive(key, held, encoded)), _ignore)
        if after is None:
            self._minter.forget(key)
        self._on_change(partition, key, held, encoded, digest)
        if key.startswith(STRONG_KEYS):
            self.on_strong(partition, key, held, encoded)
        self._on_record(partition, key, after)
        return True

    def drop(self, partition: int, page: RowPage) -> int:
        """Drop the records of a page that was just read, damaged ones too; returns their number.

        For a node that is no primary any more, once the primaries have the records. The caller must
        not await anything after `scan`, or a newer record could be dropped. Raises what the store
        raises; nothing is dropped then.
        """
        keys = [*(key for key, _ in page.rows), *page.damaged_keys]
        if keys:
            self.records.note_loss(partition)
            gone = [RowChange(Space.RECORDS, partition, key, None) for key in keys]
            gone += [each for key, held in page.rows for each in self._derive(key, held, None)]
            self._store.submit(gone, _ignore)
        for key, held in page.rows:
            self._on_change(partition, key, held, None, 0)
            if key.startswith(STRONG_KEYS):
                self.on_strong(partition, key, held, None)
        for key in keys:
            self._minter.forget(key)
            self._on_record(partition, key, None)
        return len(keys)

    def copy_or_nothing(self, partition: int, key: bytes) -> bytes | None:
        """As `get`, where a damaged copy is taken for lost."""
        try:
            return self.get(partition, key)
        except Damaged:
            self.records.note_loss(partition)
            return None

    # --- failures ------------------------------------------------------------------------------

    @property
    def boot(self) -> int:
        """64 random bits that name this process. A failed commit draws new ones."""
        return self._minter.boot

    def commit_failed(self) -> None:
        """Use new actors: records with the latest dots may be on other nodes, but not here."""
        self._minter.draw_boot()
        self.hints.recount()

    def _check(self) -> None:
        self._minter._check()
        self.hints._check()
        self.records.sibling_warnings._check()
        self.conflicts._check()


def _merged(partition: int, key: bytes, held: bytes | None, encoded: bytes, base: int) -> _Copy:
    """The copy ``held`` after a merge with the record ``encoded``, made from the copy ``base``."""
    merged = EMPTY
    held_digest = digest_of(key, held) if base and held is not None else 0
    if held != encoded:
        is_descendant = held is None or (base and held_digest == base)
        merged = record = decode_outline(encoded) if is_descendant else decode_record(encoded)
        if held is not None and not is_descendant:
            merged = decode_record(held).merge(record)
            if merged != record:
                encoded = encode_record(merged)
    return _Copy(partition, key, held, merged, encoded, held_digest)


def _ignore(error: object) -> None:
    """What a failed commit left is collected or dropped later."""
