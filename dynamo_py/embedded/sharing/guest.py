"""Opens a store for a tool such as `dyn-cli`, which knows only the directory."""

from __future__ import annotations

import os
from pathlib import Path

from dynamo_py.config import SETTINGS
from dynamo_py.embedded.settings import shared_config
from dynamo_py.embedded.sharing.directory import SharedDirectory
from dynamo_py.embedded.sharing.owner_file import read_owner
from dynamo_py.errors import WrongState
from dynamo_py.storage.directory import (
    DATABASE_FILE,
    data_directory,
    read_identity,
    refuse_lost_identity,
)

_OF_PORTS = ("listen", "advertise", "peer_", "http", "security.")
"""The prefixes of the settings that concern ports. A guest opens no port."""
_ADVICE = "Check the path: this command needs an existing store"


def open_as_guest(directory: Path, open_s: float, *, may_create: bool = False) -> SharedDirectory:
    """Open a store, with a timeout of ``open_s`` for the first connection.

    If this process has to run the node, it uses the settings of the most recent owner. Raises
    `WrongState` if ``directory`` holds no store, unless ``may_create`` is set, and `StorageError`
    if it cannot be read.
    """
    directory = Path(data_directory(str(directory))).absolute()
    if not directory.is_dir():
        if may_create:
            return _new_store(directory, open_s)
        raise WrongState(f"there is no directory {directory}. {_ADVICE}")
    # A new node writes its identity before its tables. Checking in the opposite order keeps a node
    # that is just starting from looking as if it had lost its identity.
    has_tables = os.path.exists(directory / DATABASE_FILE)
    identity = read_identity(directory)
    if identity is None and has_tables:
        refuse_lost_identity(directory)
    if identity is None or identity.cluster_id is None:
        if may_create:
            return _new_store(directory, open_s)
        raise WrongState(f"{directory} holds no store. {_ADVICE}")
    if identity.engine != "sqlite":
        raise WrongState(
            f"{directory} uses the engine {identity.engine}, which only a server node can open:"
            " start the node, and connect to it with --node"
        )
    # Skip any setting that this release does not know, because the owner may have been newer.
    settings = {
        name: value
        for name, value in read_owner(directory).settings.items()
        if name in SETTINGS and not name.startswith(_OF_PORTS)
    }
    config = shared_config(directory, (), {**settings, "cluster": identity.cluster_name})
    return SharedDirectory(config, is_guest=True, open_s=open_s)


def _new_store(directory: Path, open_s: float) -> SharedDirectory:
    """Create the same store as a ``file:`` URL does."""
    return SharedDirectory(shared_config(directory, (), {}), is_guest=False, open_s=open_s)
