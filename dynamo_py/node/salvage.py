"""Makes a new data directory from the intact rows of a damaged one (``dyn-cli salvage``).

If any row is lost, the rest of the store must not rely on it:

- The replicas are no longer marked as in sync, so they bootstrap from any other primaries.
- The indexes and the saved Merkle trees are built again, and the feed's cursors expire.
- The roster is dropped. The node may have lost its watermarks, or now be in another cluster.
- If the cluster state is lost, the store becomes a new cluster of one node, because no node can
  start without that state.

A damaged ``node.json`` is derived from the cluster state.
``node.json`` is written last, so no node starts on the result of an interrupted run.

An *identity* is the content of ``node.json``: the ids of the node and its cluster, and the format.
"""

from __future__ import annotations

import errno
import os
import random
import shutil
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import decode_record, encode_record
from dynamo_py.cluster.joining.address_book import stored_addresses
from dynamo_py.cluster.joining.founding import table_of_founder
from dynamo_py.cluster.maps.members import REMOVED
from dynamo_py.cluster.state import KEY, decode_row, state_row
from dynamo_py.config import PARTITIONS_MAX, NodeConfig
from dynamo_py.errors import WrongState
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.directory import (
    DATABASE_FILE,
    FORMAT_WITH_FIELDS,
    INDEX_FILE,
    KEPT_STORES,
    LOCK_FILE,
    MOVING_STORES,
    NODE_FILE,
    OWNER_LOCK_FILE,
    PEERS_FILE,
    NodeIdentity,
    format_with_fields,
    format_with_shared_holds,
    format_with_transactions,
    link_moving_store,
    lock_holder,
    prepare_directory,
    read_identity,
    write_identity,
)
from dynamo_py.storage.durable_files import create_private, sync_file
from dynamo_py.storage.engine import STORE_NAMES, DamagedStore, RowChange, Space
from dynamo_py.storage.engines.opening import check_installed, open_tables
from dynamo_py.storage.engines.tables import SortedTables
from dynamo_py.storage.pending import BATCH_CHANGES_MAX
from dynamo_py.storage.process_lock import is_locked
from dynamo_py.storage.replica.change_log.rows import LOG_RESET
from dynamo_py.storage.replica.index.index_parts import INDEX_RESET
from dynamo_py.storage.replica.roster.stored import ROSTER_RESET
from dynamo_py.storage.replica.tombstones.due_index import DUE_RESET
from dynamo_py.storage.replica.trees.tree_journal import HEAD, TREES
from dynamo_py.storage.replica.voting import status_row
from dynamo_py.storage.salvage.rows import CopiedRows, copy_rows
from dynamo_py.wire.peer.membership import Table
from ring.hashing import partitions_of

PARTITION_COUNTS = [2**power for power in range(PARTITIONS_MAX.bit_length())]
"""The possible numbers of partitions."""
FOUNDER_NAME = "salvaged"
"""The name of the only node, if the cluster state is lost."""

_UNKNOWN = NodeIdentity(
    FORMAT_WITH_FIELDS, "", None, NodeConfig(name=FOUNDER_NAME, data_dir="").cluster, 0
)
"""The starting point for an identity that is lost."""
_NOT_COPIED = (
    *STORE_NAMES.values(),
    NODE_FILE,
    PEERS_FILE,
    INDEX_FILE,
    LOCK_FILE,
    OWNER_LOCK_FILE,
    "owner.json",
)
"""The name prefixes of the files that are rebuilt, or that describe a running process."""

log = get_logger("dynamo_py.node.salvage")


class Salvaged(NamedTuple):
    """The result of `salvage`."""

    rows: CopiedRows
    records: int
    """The number of records in the new directory."""
    is_new_cluster: bool
    """Whether the members, bucket properties and users were lost."""
    has_transactions: bool
    """Whether transactions may have written to the store."""

    @property
    def is_complete(self) -> bool:
        """Whether there is no sign that anything is lost or outdated."""
        return self.rows.is_complete and not self.is_new_cluster


def salvage(
    damaged: Path,
    new: Path,
    random_: random.Random,
    on_progress: Callable[[float], None],
    *,
    copies_unlisted: bool = False,
) -> Salvaged:
    """Create the data directory ``new`` from the directory ``damaged``, which is only read.

    If the directory has a store that was set aside, ``damaged`` must name one store's main file.
    Raises `WrongState` if ``damaged`` is in use or is no data directory, or if ``new`` is not
    empty. After a `StorageError` or an `OSError`, ``new`` may contain some files.

    With ``copies_unlisted``, records are copied even if the damage hides whether they are outdated
    or deleted. ``on_progress`` is called as the copy advances.
    """
    store = _store_at(damaged)
    damaged = store.parent
    identity = _check_directories(store, new)
    engine = next(each for each, name in STORE_NAMES.items() if store.name.startswith(name))
    check_installed(engine)
    prepare_directory(new)
    new_store = new / STORE_NAMES[engine]
    rows = _copy_store(store, new_store, on_progress, copies_unlisted)
    with closing(open_tables(new_store, threading.Lock())[0]) as tables:
        state = tables.get(Space.META, 0, KEY)
        # A missing cluster state is no loss if the identity shows that the node had no cluster.
        is_new_cluster = state is None and (identity is None or bool(identity.cluster_id))
        identity = replace(identity or _UNKNOWN, format=_format_for(engine, identity, state))
        if state is not None:
            identity = _identity_in(decode_row(state), identity, tables)
        records = tables.total(Space.RECORDS)[0]
        result = Salvaged(rows, records, is_new_cluster, identity.has_transactions)
        if is_new_cluster:
            identity = _found_cluster(tables, identity, new, random_)
        elif not result.is_complete:
            partitions = decode_row(state).partitions if state else PARTITIONS_MAX
            _set_statuses(tables, partitions, sources=None)  # No replica is in sync any more.
        if not result.is_complete:
            trees_reset = RowChange(Space.META, TREES, HEAD, None)
            tables.apply([*INDEX_RESET, DUE_RESET, LOG_RESET, ROSTER_RESET, trees_reset])
        # A commit count of 0 marks a new store, so a store with losses must have at least 1.
        tables.sync(tables.sequence or int(not result.is_complete))
    for path in damaged.iterdir():
        if path.is_file() and not path.name.startswith(_NOT_COPIED):
            _copy_file(path, new / path.name)
    if is_locked(damaged / LOCK_FILE):
        raise WrongState(f"a node has started on {damaged} meanwhile: stop it, and empty {new}")
    write_identity(new, identity)
    for path in (*new_store.glob("*"), *new.glob(f"{new_store.name}*"), new / NODE_FILE):
        _keep_owner(path, (store if store.exists() else damaged).stat())
    _keep_owner(new, damaged.stat())
    return result


def _copy_store(
    store: Path, new: Path, on_progress: Callable[[float], None], copies_unlisted: bool
) -> CopiedRows:
    """Copy the intact rows with the reader for the store's engine."""
    with ExitStack() as stack:
        if store.match(MOVING_STORES):
            # The store was being set aside, so its files may have mixed names. Read it through
            # links with consistent names.
            links = stack.enter_context(TemporaryDirectory(dir=new.parent))
            store = link_moving_store(store, Path(links))
        if new.name == DATABASE_FILE:
            return copy_rows(store, new, _merged, on_progress, copies_unlisted=copies_unlisted)
        from dynamo_py.storage.salvage.rocksdb import copy_rocksdb_rows

        return copy_rocksdb_rows(store, new, on_progress, copies_unlisted=copies_unlisted)


def _copy_file(source: Path, target: Path) -> None:
    """Copy a file with its owner and mode. Leave it out if it has a bad sector."""
    try:
        create_private(target)
        with source.open("rb") as old, target.open("wb") as new:
            shutil.copyfileobj(old, new)
            new.flush()
            status = os.fstat(old.fileno())
            os.fchmod(new.fileno(), status.st_mode & 0o777)
            _keep_owner(target, status)
            sync_file(new.fileno())
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        target.unlink(missing_ok=True)
        log.warning("file not copied", file=str(source), reason=error.strerror)


def _keep_owner(path: Path, original: os.stat_result) -> None:
    """Give root's copy to the owner of the original, whose node could not open it otherwise."""
    if os.geteuid() == 0:
        with suppress(PermissionError):  # Some file systems have no owners.
            os.lchown(path, original.st_uid, original.st_gid)


def _store_at(path: Path) -> Path:
    """Return the main file of the store that the user has named."""
    names = STORE_NAMES.values()
    if path.exists() and any(map(path.match, (*names, KEPT_STORES, MOVING_STORES))):
        return path
    # If the main file is lost, the names of the other files still show the engine.
    with_files = (name for name in names if any(path.glob(f"{name}*")))
    current = path / next(with_files, DATABASE_FILE)
    # A kept store was set aside because of damage. A moving store was being set aside when the node
    # stopped, and is still the current store if none has replaced it.
    aside = sorted([*path.glob(KEPT_STORES), *path.glob(MOVING_STORES)])
    if aside and aside[-1].match(MOVING_STORES) and not current.exists():
        current = aside.pop()
    if aside:
        raise WrongState(
            f"{path} has several stores: name {aside[-1]}, which was set aside because of damage,"
            f" or {current}, which has replaced it"
        )
    return current


def _format_for(engine: str, identity: NodeIdentity | None, state: bytes | None) -> int:
    """Return a format that locks out every release that might misread the salvaged store."""
    # The cluster state says whether transactions were used. If both it and the identity are lost,
    # assume that they were.
    known = [each for each in (identity, decode_row(state) if state else None) if each is not None]
    if not known or any(each.has_shared_holds for each in known):
        return format_with_shared_holds(engine)
    if any(each.has_transactions for each in known):
        return format_with_transactions(engine)
    if identity is None or identity.engine != engine:
        # The old format is unknown, so assume that records may have named fields.
        return format_with_fields(engine)
    return identity.format


def _identity_in(state: Table, stated: NodeIdentity, tables: SortedTables) -> NodeIdentity:
    """Correct an identity with the cluster state, which has a checksum."""
    node_id = stated.node_id
    if node_id not in (each.node.hex() for each in state.members):
        # The store has the addresses of all other members, so the member without one is this node.
        others = stored_addresses(tables)
        own = [e.node for e in state.members if e.state != REMOVED and e.node not in others]
        if len(own) != 1:
            raise WrongState(
                f"{NODE_FILE} is damaged, and the store does not show which member it belongs to:"
                " start the node on an empty directory"
            )
        node_id = own[0].hex()
    cluster_id = state.cluster_id.hex()
    return replace(stated, node_id=node_id, cluster_id=cluster_id, cluster_name=state.cluster)


def _check_directories(store: Path, new: Path) -> NodeIdentity | None:
    """Return the identity beside ``store``, or None if it is lost.

    Raises `WrongState` unless ``store`` is in a data directory that is not in use, and ``new`` is
    outside of it and empty.
    """
    damaged = store.parent
    identity = None
    with suppress(DamagedStore):
        identity = read_identity(damaged)
    if identity is None and not store.exists():
        raise WrongState(f"{damaged} is not a data directory: it has no {store.name}")
    if is_locked(damaged / LOCK_FILE):
        holder = lock_holder(damaged / LOCK_FILE)
        raise WrongState(f"{damaged} is in use by process {holder}: stop that process first")
    if new.resolve().is_relative_to(damaged.resolve()):
        raise WrongState(f"{new} is inside {damaged}: choose a directory elsewhere")
    # A freshly formatted file system already has the directory lost+found.
    if new.is_dir() and {path.name for path in new.iterdir()} - {"lost+found"}:
        raise WrongState(f"{new} is not empty: choose a new directory")
    return identity


def _merged(first: bytes, second: bytes) -> bytes:
    return encode_record(decode_record(first).merge(decode_record(second)))


def _found_cluster(
    tables: SortedTables, identity: NodeIdentity, directory: Path, random_: random.Random
) -> NodeIdentity:
    """Store the state of a new cluster, and return the identity of its only node."""
    config = NodeConfig(name=FOUNDER_NAME, data_dir=str(directory), cluster=identity.cluster_name)
    config = replace(config, partitions=_partition_count(tables, config.partitions))
    node_id = random_.randbytes(16)
    table = table_of_founder(config, node_id, random_)
    tables.apply([state_row(table)])
    _set_statuses(tables, config.partitions, sources=())
    return replace(identity, node_id=node_id.hex(), cluster_id=table.cluster_id.hex())


def _set_statuses(tables: SortedTables, partitions: int, sources: tuple[()] | None) -> None:
    """Mark all replicas as in sync (no ``sources`` left to copy), or with None as unknown."""
    rows = [status_row(partition, sources) for partition in range(partitions)]
    for first in range(0, partitions, BATCH_CHANGES_MAX):
        tables.apply(rows[first : first + BATCH_CHANGES_MAX])


def _partition_count(tables: SortedTables, default: int) -> int:
    """Return a number of partitions for which each record is in its key's partition."""
    counts = PARTITION_COUNTS
    for partition, key in tables.keys(Space.RECORDS):
        fitting = [each for each in counts if partitions_of([key], each) == [partition]]
        if fitting:  # A record that fits no count rules nothing out.
            counts = fitting
        if len(counts) == 1:
            break
    # If the records allow several counts, prefer the default, and otherwise the largest.
    return default if default in counts else counts[-1]
