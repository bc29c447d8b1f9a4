"""Opening of a node's storage: the identity in its data directory, and its storage engine.

The simulator uses this module too, with its own file system and engine.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec

from dynamo_py.config import NodeConfig
from dynamo_py.runtime.environment import Environment, SyncFile
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import command
from dynamo_py.storage.directory import DataDirectory
from dynamo_py.storage.durable_files import SYSTEM_FILES, Files
from dynamo_py.storage.engine import DamagedStore, Durability, Engine
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.opening import check_installed

log = get_logger("dynamo_py.storage.node_storage")


class StoreSetAside(DamagedStore):
    """A node has stopped, and its damaged store has been set aside. Start the node again."""


class NodeStorage(Protocol):
    """The interface through which a node uses its persistent storage."""

    @property
    def engine(self) -> Engine:
        """The engine that stores records, hints and metadata."""
        ...

    @property
    def sync_file(self) -> SyncFile | None:
        """A function that syncs the engine's files without a thread, or None if unavailable."""
        ...

    @property
    def own_directory(self) -> Path | None:
        """A directory in which the node may keep additional files, or None in the simulator."""
        ...

    @property
    def node_id(self) -> bytes:
        """The node's id."""
        ...

    @property
    def cluster_id(self) -> bytes | None:
        """The id of the node's cluster, or None if the node has not joined a cluster yet."""
        ...

    @property
    def has_fields(self) -> bool:
        """Whether the engine may hold records with named fields."""
        ...

    @property
    def has_transactions(self) -> bool:
        """Whether the engine may hold the intents and marks of transactions."""
        ...

    @property
    def peers(self) -> tuple[str, ...]:
        """The addresses from `keep_peers`, which outlast the engine's files."""
        ...

    def keep_peers(self, addresses: Iterable[str]) -> None:
        """Store the addresses of the nodes that can refill this node, which may be none."""
        ...

    def kept_store(self) -> str:
        """Return the name of a store that was set aside and has not been deleted, or ""."""
        ...

    def unchecked_store(self) -> str:
        """Return the name of a kept store that may have the only copy of a write, or ""."""
        ...

    def mark_checked(self) -> None:
        """Durably record that other nodes have the writes of all kept stores."""
        ...

    def join_cluster(self, cluster_id: bytes, node_id: bytes) -> None:
        """Durably store the ids of the cluster and of the node."""
        ...

    def allow_fields(self) -> None:
        """Durably record that the engine may hold records with named fields."""
        ...

    def allow_transactions(self) -> None:
        """Durably record that the engine may hold intents and marks."""
        ...

    def allow_large_table(self) -> None:
        """Allow the engine to store large values in a format that release 0.1 cannot read."""
        ...


class DirectoryStorage(msgspec.Struct, frozen=True):
    """A `NodeStorage` that is backed by a data directory."""

    directory: DataDirectory
    engine: Engine
    sync_file: SyncFile | None

    @property
    def own_directory(self) -> Path | None:
        """The path of the data directory, or None if its file system is simulated."""
        return self.directory.path if self.directory.is_real else None

    @property
    def node_id(self) -> bytes:
        """The node's id, from ``node.json``."""
        return bytes.fromhex(self.directory.identity.node_id)

    @property
    def cluster_id(self) -> bytes | None:
        """The cluster's id from ``node.json``, or None if the node has not joined a cluster."""
        found = self.directory.identity.cluster_id
        return None if found is None else bytes.fromhex(found)

    @property
    def has_fields(self) -> bool:
        """Whether ``node.json`` says that the store may hold records with named fields."""
        return self.directory.has_fields

    @property
    def has_transactions(self) -> bool:
        """Whether ``node.json`` says that the store may hold intents and marks."""
        return self.directory.identity.has_transactions

    @property
    def peers(self) -> tuple[str, ...]:
        """The addresses in ``peers.json``."""
        return self.directory.peers

    def keep_peers(self, addresses: Iterable[str]) -> None:
        """Store the addresses in ``peers.json``."""
        self.directory.keep_peers(addresses)

    def kept_store(self) -> str:
        """See `DataDirectory.kept_store`."""
        return self.directory.kept_store()

    def unchecked_store(self) -> str:
        """See `DataDirectory.unchecked_store`."""
        return self.directory.unchecked_store()

    def mark_checked(self) -> None:
        """See `DataDirectory.mark_checked`."""
        self.directory.mark_checked()

    def join_cluster(self, cluster_id: bytes, node_id: bytes) -> None:
        """Store the ids of the cluster and of the node in ``node.json``."""
        self.directory.join_cluster(cluster_id.hex(), node_id.hex())

    def allow_fields(self) -> None:
        """Record in ``node.json`` that the store may hold records with named fields."""
        self.directory.allow_fields()

    def allow_transactions(self) -> None:
        """Record in ``node.json`` that the store may hold intents and marks."""
        self.directory.allow_transactions()

    def allow_large_table(self) -> None:
        """Allow the engine to use its separate table for large values, if it has such a table."""
        if isinstance(self.engine, LoggedEngine):
            self.engine.allow_large_table()


def directory_of(storage: NodeStorage) -> DataDirectory | None:
    """Return the data directory, or None for an in-memory node, which no other release can meet."""
    return storage.directory if isinstance(storage, DirectoryStorage) else None


def open_directory(config: NodeConfig, environment: Environment, files: Files) -> DataDirectory:
    """Open the data directory in ``config``, but not its engine. See `DataDirectory.open`."""
    check_installed(config.engine)
    return DataDirectory.open(
        config.data_dir,
        cluster_name=config.cluster,
        random=environment.random,
        now_ms=environment.clock.wall_ms(),
        engine=config.engine,
        files=files,
    )


@contextmanager
def open_storage(
    config: NodeConfig,
    environment: Environment,
    *,
    files: Files = SYSTEM_FILES,
    open_engine: Callable[[Path, Durability, bool], Engine] = LoggedEngine,
    can_restart: bool = True,
) -> Iterator[DirectoryStorage]:
    """Open the data directory in ``config`` and its engine, for the duration of a ``with`` block.

    ``files`` is the file system to use, and ``open_engine`` takes the arguments of `LoggedEngine`.
    Raises `WrongState` if the directory belongs to another cluster or is in use by another process,
    and `StorageError` if it cannot be read or written.

    If the store cannot be opened and the node has seeds or stored peers, the store is set aside.
    The node then starts with an empty store, and bootstraps from the other nodes. With stored
    peers, that also happens if the block raises `DamagedStore`, which becomes `StoreSetAside`.
    Stored peers count only if the caller ``can_restart`` the node.
    """
    with open_directory(config, environment, files) as directory:
        directory.resume_setting_aside()
        # Open a damaged store anyway if the node can replace it while running. That is safer than
        # starting empty, because the node can first push its writes to the other nodes.
        opens_malformed = can_restart and _has_peers(directory, config)
        open_store = partial(
            open_engine, directory.database_path, config.durability, opens_malformed
        )
        try:
            engine = open_store()
        except DamagedStore as error:
            # The node may start empty only if other nodes can refill it. Without seeds, it replaces
            # its store only once, until the operator removes the store that was set aside.
            may_replace = opens_malformed and not directory.kept_store()
            other_seeds = set(config.seeds) - {config.peer_listen}
            if not (may_replace or other_seeds):
                raise _with_advice(f"{error.message}. Nothing was changed", config) from error
            _set_store_aside(directory, error, environment.clock.wall_ms())
            engine = open_store()
        if isinstance(engine, LoggedEngine):
            engine.stores_on_disk = config.processes
        try:
            with closing(engine), environment.syncing() as sync_file:
                yield DirectoryStorage(directory, engine, sync_file)
        except DamagedStore as error:
            if not (can_restart and _has_peers(directory, config)):
                raise _with_advice(error.message, config) from error
            if kept := directory.kept_store():
                raise _replaced_before(error, directory, kept) from error
            _set_store_aside(directory, error, environment.clock.wall_ms())
            raise StoreSetAside(f"{error.message}; the store was set aside") from error


def _has_peers(directory: DataDirectory, config: NodeConfig) -> bool:
    return bool(config.peer_listen and directory.peers)


def _replaced_before(error: DamagedStore, directory: DataDirectory, kept: str) -> DamagedStore:
    salvage = command("salvage", directory.database_path, "NEW_DIR")
    return DamagedStore(
        f"{error.message}. The node has replaced its store before; to allow it again, move"
        f" {directory.path / kept}* elsewhere. To keep the intact rows instead, run {salvage}"
    )


def _with_advice(problem: str, config: NodeConfig) -> DamagedStore:
    return DamagedStore(
        f"{problem}. If the cluster has other nodes, start this one with the peer address of one of"
        " them as seed: it is filled again, and the damaged files are kept. If it has none, restore"
        " a backup into an empty directory, or copy the intact rows with"
        f" {command('salvage', config.data_dir, 'NEW_DIR')}"
    )


def _set_store_aside(directory: DataDirectory, error: DamagedStore, now_ms: int) -> None:
    aside = directory.set_store_aside(now_ms)
    log.error(
        "damaged store set aside: the others fill this node as one with an empty directory",
        reason=error.message,
        kept=str(aside),
    )
