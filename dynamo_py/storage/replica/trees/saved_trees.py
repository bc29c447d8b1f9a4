"""Keeps the Merkle trees in the store, so that a restart does not have to read the records.

A saved tree consists of an *image*, and of the later edits in the journal
(`dynamo_py.storage.replica.trees.tree_journal`). An image counts only if the journal has a `SAVED`
edit with its checksum, and no `DISCARDED` edit after that. Any other tree is built by a scan.

The journal is kept short by saving the tree with the oldest image again, and then removing the rows
that no image needs. An image also holds the partition's bucket sizes, which come from the same scan
as the tree.

After a failed commit, the trees that it has touched are loaded again (`SavedTrees.roll_back`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import NamedTuple, Protocol

import msgspec

from dynamo_py.errors import Damaged, Overloaded, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.storage.replica.trees.replica_tree import (
    CUT,
    DEFERRED,
    DISCARDED,
    RESOLVED,
    SAVED,
    ReplicaTree,
    TreeEdit,
    TreeImage,
)
from dynamo_py.storage.replica.trees.tree_journal import HEAD, TREES, BatchedStore, TreeJournal
from dynamo_py.storage.replica.trees.trees import Trees

SAVED_KEYS_MIN = 200
SAVED_BYTES_MIN = 1024 * 1024
"""A tree is saved once its replica has this many keys or bytes. A smaller replica is scanned in one
step, which is not worth an image of 8 KiB and an edit for each write."""
JOURNAL_BYTES = 2 * 1024 * 1024
"""Size to which the journal may always grow, which is about 60,000 edits with short keys."""
IMAGE_SHARE = 0.5
"""The journal may also grow to this share of all images. The bytes of images that are written for
each edit therefore do not grow with the store."""
STEP_ROWS = 64
"""Maximum number of rows that one step removes or examines."""

_UNUSABLE = (Damaged, StorageError, msgspec.MsgspecError)
_NEW_HEAD = RowChange(Space.META, TREES, HEAD, None)
"""A change that only causes a batch, because each batch replaces it with the current head."""
_encode = msgspec.msgpack.Encoder().encode
_decode_image = msgspec.msgpack.Decoder(TreeImage).decode

log = get_logger("dynamo_py.replica.trees.saved_trees")


class SavedSizes(Protocol):
    """The subset of `dynamo_py.storage.replica.bucket_sizes.BucketMeter` that `SavedTrees` uses."""

    def of_partition(self, partition: int) -> dict[bytes, int] | None:
        """Return the sizes of the buckets in a partition, or None if they are unknown."""
        ...

    def restore(
        self, partition: int, sizes: dict[bytes, int], growth: Iterable[tuple[bytes, int]]
    ) -> None:
        """Resume from a result of `of_partition`, and the bytes that keys have gained since."""
        ...

    def keep_only(self, partitions: Collection[int]) -> None:
        """Discard the sizes in all other partitions."""
        ...


class _StoredImage(NamedTuple):
    row: int
    """The first row of the journal that the image needs."""
    checksum: int
    size_bytes: int


class SavedTrees:
    """Loads and saves a node's trees. Create it before any change is submitted to the store."""

    def __init__(
        self,
        store: BatchedStore,
        trees: Trees,
        bucket_sizes: SavedSizes,
        on_use: Callable[[], None],
    ) -> None:
        """``on_use`` is called once every later batch will write the journal."""
        self._on_use = on_use
        self._store, self._trees, self._bucket_sizes = store, trees, bucket_sizes
        self._journal = TreeJournal(store)
        self._images: dict[int, _StoredImage] = {}
        """The valid images by partition, oldest first."""
        self._unsaved: list[int] = []
        """The trees that were worth saving at the last search, in reverse order."""
        self._searched_revision: int | None = None
        self._is_in_use = False
        self._sweep_start: bytes | None = None
        """The key after which the store may have unused rows, or None if it has none."""
        trees.on_edits = self._journal.add
        trees.on_unsaved.subscribe(self._discard)
        trees.on_all_dirty.subscribe(self.discard_all)
        try:
            # Without a head, this store has never had a saved tree.
            if (head := store.get(Space.META, TREES, HEAD)) is None:
                return
            for partition, saved in self._read_journal(head).items():
                self._load_or_discard(partition, *saved)
        except _UNUSABLE as error:
            log.info("the saved hash trees are built again", reason=str(error))
            self._journal.clear()
        # An outdated head must be replaced too, or the store's batches could reach its number.
        self._use()

    def _use(self) -> None:
        if not self._is_in_use:
            self._is_in_use = True
            self._sweep_start = b""
            self._store.number_batches(self._journal.rows_for_batch)
            self._on_use()

    # --- loading --------------------------------------------------------------------------------

    def _read_journal(self, head: bytes) -> dict[int, tuple[int, int, list[TreeEdit]]]:
        """Return the first row, the checksum and the later edits of each image, oldest first."""
        found: dict[int, tuple[int, int, list[TreeEdit]]] = {}
        for row, edits in self._journal.read(head):
            for edit in edits:
                partition, kind, _, digest, _ = edit
                if kind in (SAVED, DISCARDED):
                    # Both kinds end the previous image. Reinserting keeps the oldest image first.
                    found.pop(partition, None)
                    if kind == SAVED:
                        found[partition] = row, digest, []
                elif partition in found:
                    _, _, later_edits = found[partition]
                    later_edits.append(edit)
        return found

    def _load_or_discard(
        self, partition: int, row: int, checksum: int, edits: list[TreeEdit]
    ) -> None:
        """Load a saved tree, or record in the journal that its image must not be used."""
        try:
            self._load_tree(partition, row, checksum, edits)
        except _UNUSABLE:  # The image may be readable later, but it will lack edits then.
            self._journal.add([(partition, DISCARDED, b"", 0, 0)])

    def _load_tree(self, partition: int, row: int, checksum: int, edits: list[TreeEdit]) -> None:
        """Restore a tree from its image and its later ``edits``.

        ``row`` is the first row of the journal that the image needs. Raises `Damaged` unless the
        stored image has this ``checksum``.
        """
        encoded = self._stored(Space.META, TREES, _image_key(partition))
        if _checksum(encoded) != checksum:
            raise Damaged("the image is outdated")
        image = _decode_image(encoded)
        tree = ReplicaTree.from_image(image)
        # The keys of the large records that had yet to be hashed into the tree.
        deferred = set()
        for _, kind, key, digest, grown_bytes in edits:
            if kind == CUT:
                tree.ranges.cut(key, digest)
            elif kind == DEFERRED:
                deferred.add(key)
            elif kind == RESOLVED:
                deferred.discard(key)
            else:
                tree.change(kind, key, digest, grown_bytes)
        unhashed = {key: self._stored(Space.RECORDS, partition, key) for key in sorted(deferred)}
        self._trees.restore(partition, tree, unhashed)
        self._images[partition] = _StoredImage(row, checksum, len(encoded))
        if image.bucket_sizes is not None:
            growth = ((key, grown_bytes) for _, _, key, _, grown_bytes in edits if grown_bytes)
            self._bucket_sizes.restore(partition, image.bucket_sizes, growth)

    def _stored(self, space: Space, partition: int, key: bytes) -> bytes:
        if (value := self._store.get(space, partition, key)) is None:
            raise Damaged("a row is missing")
        return value

    # --- recovering -----------------------------------------------------------------------------

    def roll_back(self) -> None:
        """Undo the edits of all pending batches, which a failed commit has just dropped.

        Trees that are not saved are rebuilt. This submits nothing, because that could fail too.
        """
        trees = self._trees
        images = dict(self._images)
        touched = self._journal.uncommitted_partitions()
        # Forget all images, and then take back those that the committed journal confirms.
        self.discard_all()
        try:
            found = self._read_journal(self._stored(Space.META, TREES, HEAD)) if images else {}
        except _UNUSABLE:
            self._journal.clear()
            found = {}
        # Bucket sizes stay valid only in the saved partitions that have lost no edit.
        self._bucket_sizes.keep_only(images.keys() - touched)
        for partition, (row, checksum, edits) in found.items():
            if partition not in images or images[partition].checksum != checksum:
                # The edit that discards this image may be among the lost edits.
                self._journal.add([(partition, DISCARDED, b"", 0, 0)])
            elif partition in touched:
                trees.mark_dirty(partition)  # If it cannot be loaded, the tree is rebuilt.
                self._load_or_discard(partition, row, checksum, edits)
            else:
                # No edit of this tree was lost, so the tree in memory is still right.
                self._images[partition] = images[partition]._replace(row=row)
                trees.by_partition[partition].is_saved = True
        # Rebuild all trees that are left without an image.
        self.rebuild_doubtful(())

    def rebuild_doubtful(self, partitions: Collection[int]) -> None:
        """Rebuild the trees of ``partitions``, and all trees that are not saved."""
        for partition in self._trees.partitions:
            if partition in partitions or partition not in self._images:
                self._trees.mark_dirty(partition)
        self._bucket_sizes.keep_only(self._images)

    # --- discarding -----------------------------------------------------------------------------

    def _discard(self, partition: int) -> None:
        del self._images[partition]
        self._journal.add([(partition, DISCARDED, b"", 0, 0)])
        with suppress(StorageError, Overloaded):  # The edit still precedes any later write.
            # If the commit fails, `roll_back` runs.
            self._remove([RowChange(Space.META, TREES, _image_key(partition), None)], ignore)

    def discard_all(self) -> None:
        """Stop relying on any stored row. The trees in memory stay, and are saved again."""
        for partition in self._images:
            self._trees.by_partition[partition].is_saved = False
        self._images.clear()
        self._searched_revision = None
        self._journal.clear()
        if self._is_in_use:
            self._sweep_start = b""

    # --- saving ---------------------------------------------------------------------------------

    def step(self, on_commit: OnCommit) -> bool:
        """Submit the next piece of work, or return False if there is none. Store errors propagate.

        Wait for ``on_commit`` before the next step.

        In order of priority, a step removes unneeded rows of the journal, renews the oldest image
        so that a long journal can shrink, saves a new tree, removes leftover rows, or commits
        edits.
        """
        journal = self._journal
        oldest = next(iter(self._images), None)
        first_needed_row = journal.numbers.stop if oldest is None else self._images[oldest].row
        if first_needed_row > journal.numbers.start:
            rows = journal.trim(min(first_needed_row, journal.numbers.start + STEP_ROWS))
            self._remove(rows, on_commit)
        elif oldest is not None and self._is_journal_long():
            self._save(oldest, on_commit)
        elif (unsaved := self._next_unsaved()) is not None:
            self._save(unsaved, on_commit)
        elif self._sweep_start is not None:
            self._sweep(self._sweep_start, on_commit)
        elif journal.needs_batch:
            self._store.submit([_NEW_HEAD], on_commit)
        else:
            return False
        return True

    def _is_journal_long(self) -> bool:
        size_bytes = self._journal.size_bytes
        image_sizes = (image.size_bytes for image in self._images.values())
        return size_bytes > JOURNAL_BYTES and size_bytes > IMAGE_SHARE * sum(image_sizes)

    def _next_unsaved(self) -> int | None:
        """Return a partition whose tree is worth saving and has no image, or None."""
        if self._store.refusal is not None:  # The reserve of a full disk is not for new images.
            return None
        trees, unsaved = self._trees.by_partition, self._unsaved
        # Skip the trees that have been saved or dropped since the last search.
        while unsaved and not (unsaved[-1] in trees and _needs_saving(trees[unsaved[-1]])):
            unsaved.pop()
        # Search all trees again only if one of them has changed since the last search.
        if not unsaved and self._searched_revision != self._trees.revision:
            self._searched_revision = self._trees.revision
            unsaved += [each for each, tree in reversed(trees.items()) if _needs_saving(tree)]
        return unsaved[-1] if unsaved else None

    def _save(self, partition: int, on_commit: OnCommit) -> None:
        """Submit an image of a tree, and the edits that make the image valid."""
        tree = self._trees.by_partition[partition]
        old = self._images.get(partition)
        encoded = _encode(tree.image(self._bucket_sizes.of_partition(partition)))
        image = _StoredImage(self._journal.numbers.stop, _checksum(encoded), len(encoded))
        row = RowChange(Space.META, TREES, _image_key(partition), encoded)
        self._use()
        # An identical image is not written again, but its new `SAVED` edit still needs a batch.
        is_unchanged = old is not None and old.checksum == image.checksum
        self._store.submit([_NEW_HEAD if is_unchanged else row], on_commit)
        edits: list[TreeEdit] = [(partition, SAVED, b"", image.checksum, 0)]
        # The image lacks the large records that have yet to be hashed, so list them again.
        edits += [(partition, DEFERRED, key, 0, 0) for key in self._trees.unhashed(partition)]
        self._journal.add(edits)
        self._images.pop(partition, None)  # The newest image must be the last in the dictionary.
        self._images[partition] = image
        tree.is_saved = True

    def _sweep(self, start: bytes, on_commit: OnCommit) -> None:
        """Remove a page of the rows that a discarded journal or a crash has left behind."""
        self._sweep_start = None  # A page that cannot be read is left to the scrub.
        page = self._store.scan(Space.META, TREES, start, STEP_ROWS)
        used = {HEAD, *map(_image_key, self._images)}
        in_journal = self._journal.keys
        keys = (*(key for key, _ in page.rows), *page.damaged_keys)
        unused = [key for key in keys if key and key not in used and key not in in_journal]
        self._remove([RowChange(Space.META, TREES, key, None) for key in unused], on_commit)
        self._sweep_start = page.next_start

    def _remove(self, removals: list[RowChange], on_commit: OnCommit) -> None:
        """Submit the removal of unused rows. If the store rejects it, a sweep will find them."""
        try:
            self._store.submit(removals, on_commit)
        except StorageError, Overloaded:
            self._sweep_start = b""
            raise

    def _check(self) -> None:
        self._journal._check()
        trees = self._trees.by_partition
        assert self._images.keys() == {each for each in trees if trees[each].is_saved}
        numbers = self._journal.numbers
        rows = [numbers.start, *(image.row for image in self._images.values()), numbers.stop]
        assert rows == sorted(rows), "the journal has the edits of every image"


def _needs_saving(tree: ReplicaTree) -> bool:
    is_large = tree.keys >= SAVED_KEYS_MIN or tree.size_bytes >= SAVED_BYTES_MIN
    return is_large and not tree.is_saved and tree.cursor is None and not tree.damaged


def _image_key(partition: int) -> bytes:
    return b"t" + partition.to_bytes(4)


def _checksum(encoded: bytes) -> int:
    return digest_of(b"", encoded)
