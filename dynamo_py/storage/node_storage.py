"""Opens a node's storage: the identity in its data directory, and its engine.

The simulator uses this too, with a file system and an engine of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec

from dynamo_py.config import NodeConfig
from dynamo_py.errors import StorageError
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.environment import Environment, SyncFile
from dynamo_py.storage.directory import DataDirectory
from dynamo_py.storage.durable_files import SYSTEM_FILES, Files
from dynamo_py.storage.engine import DamagedStore, Durability, Engine
from dynamo_py.storage.engines.logged import LoggedEngine

log = get_logger(__name__)


class NodeStorage(Protocol):
    """What a node needs from its disk."""

    @property
    def engine(self) -> Engine:
        """Stores records, hints and metadata."""
        ...

    @property
    def sync_file(self) -> SyncFile | None:
        """Syncs the engine's files without a thread; None if that is not possible."""
        ...

    @property
    def own_directory(self) -> Path | None:
        """A directory where the node may keep further files; None in the simulator."""
        ...

    @property
    def node_id(self) -> bytes:
        """The node's id."""
        ...

    @property
    def cluster_id(self) -> bytes | None:
        """The id of the node's cluster; None before it has joined one."""
        ...

    @property
    def has_fields(self) -> bool:
        """Whether the engine may hold records with named fields."""
        ...

    def join_cluster(self, cluster_id: bytes, node_id: bytes) -> None:
        """Store the ids of the cluster and of the node, on disk on return."""
        ...

    def allow_fields(self) -> None:
        """Note, on disk on return, that the engine may hold records with named fields."""
        ...

    def allow_large_table(self) -> None:
        """Let the engine use a format for large values that release 0.1 cannot read."""
        ...


class DirectoryStorage(msgspec.Struct, frozen=True):
    """Storage in a data directory."""

    directory: DataDirectory
    engine: Engine
    sync_file: SyncFile | None

    @property
    def own_directory(self) -> Path | None:
        """The data directory, if it is one of this system."""
        return self.directory.path if self.directory.is_real else None

    @property
    def node_id(self) -> bytes:
        """As in ``node.json``."""
        return bytes.fromhex(self.directory.identity.node_id)

    @property
    def cluster_id(self) -> bytes | None:
        """As in ``node.json``."""
        found = self.directory.identity.cluster_id
        return None if found is None else bytes.fromhex(found)

    @property
    def has_fields(self) -> bool:
        """As in ``node.json``."""
        return self.directory.has_fields

    def join_cluster(self, cluster_id: bytes, node_id: bytes) -> None:
        """Store both ids in ``node.json``."""
        self.directory.join_cluster(cluster_id.hex(), node_id.hex())

    def allow_fields(self) -> None:
        """Store the directory's new format in ``node.json``."""
        self.directory.allow_fields()

    def allow_large_table(self) -> None:
        """Let the engine use it, if it has one."""
        if isinstance(self.engine, LoggedEngine):
            self.engine.allow_large_table()


@contextmanager
def open_storage(
    config: NodeConfig,
    environment: Environment,
    *,
    files: Files = SYSTEM_FILES,
    open_engine: Callable[[Path, Durability], Engine] = LoggedEngine,
) -> Iterator[DirectoryStorage]:
    """Open the data directory that ``config`` names, and close it when the body ends.

    ``files`` is its file system; ``open_engine`` gets the path of the engine's file. Raises
    `WrongState` for a directory of another cluster, or in use by another process, and
    `StorageError` for one that cannot be read or written.

    A damaged store is set aside if there are seeds: the node begins with an empty one, which is
    filled from the other nodes.
    """
    with DataDirectory.open(
        config.data_dir,
        cluster_name=config.cluster,
        random=environment.random,
        now_ms=environment.clock.wall_ms(),
        files=files,
    ) as directory:
        open_store = partial(open_engine, directory.database_path, config.durability)
        try:
            engine = open_store()
        except DamagedStore as error:
            _set_store_aside(directory, config, error, environment.clock.wall_ms())
            engine = open_store()
        try:
            with environment.syncing() as sync_file:
                yield DirectoryStorage(directory, engine, sync_file)
        finally:
            engine.close()


def _set_store_aside(
    directory: DataDirectory, config: NodeConfig, error: DamagedStore, now_ms: int
) -> None:
    """Make room for an empty store. Raises `StorageError` if no other node is known to fill it."""
    if not set(config.seeds) - {config.peer_listen}:
        raise StorageError(
            f"{error.message}. Nothing was changed. If the cluster has other nodes, start this one"
            " with the peer address of one of them as seed: it is filled again, and the damaged"
            " files are kept. If it has none, start it on an empty directory, and write a backup"
            " into it. `sqlite3 store.sqlite3 .dump` shows what can still be read"
        ) from error
    aside = directory.set_store_aside(now_ms)
    log.error(
        "damaged store set aside: the others fill this node as one with an empty directory",
        reason=error.message,
        kept=str(aside),
    )
