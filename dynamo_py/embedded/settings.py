"""Turns the arguments of `open_node` into the configuration of a node."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from dynamo_py.config import NAME_CHARACTERS_MAX, NodeConfig, config_from_mapping, with_values
from dynamo_py.errors import InvalidRequest
from dynamo_py.node.optional_modules import import_for_embedded_node
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.directory import IN_MEMORY, data_directory, holds_node

MEMORY_PARTITIONS = 8
"""Default number of partitions of an in-memory node. Such a node never grows into a cluster, and it
starts faster with few partitions."""

log = get_logger("dynamo_py.embedded.settings")


def embedded_config(
    data_dir: str | Path | None, seeds: Iterable[str], fields: Mapping[str, Any]
) -> NodeConfig:
    """Return the validated configuration. Its ``data_dir`` is `IN_MEMORY` for an in-memory node.

    This also imports the modules that the node will need, because every way to open a store calls
    it in the application's own thread. Raises `InvalidRequest` for an invalid argument.
    """
    if not isinstance(data_dir, str | os.PathLike | None):
        raise InvalidRequest(f"data_dir: the path of a directory, not {data_dir!r}")
    if isinstance(seeds, str) or not isinstance(seeds, Iterable):
        raise InvalidRequest('seeds: a list of addresses: seeds=["127.0.0.1:7701"]')
    seeds = tuple(seeds)
    directory = _directory(data_dir)
    defaults: dict[str, Any] = {
        "name": Path(data_dir or "").name[:NAME_CHARACTERS_MAX] or "node",
        # By default, there is no port for clients, and one for peers only to join a cluster.
        "listen": None,
        "peer_listen": "127.0.0.1:0" if seeds else None,
    }
    if directory == IN_MEMORY:
        defaults |= {"name": "memory", "partitions": MEMORY_PARTITIONS}
        if seeds:
            raise InvalidRequest(
                "seeds: an in-memory node cannot join a cluster, because it would take its"
                " replicas with it when it stops; give it a data_dir"
            )
    config = config_from_mapping({**defaults, **fields, "data_dir": directory, "seeds": seeds})
    if config.engine != "sqlite":
        raise InvalidRequest(
            "engine: an embedded node uses sqlite, because RocksDB hangs in a forked process; run"
            " `dyn-cli node run --engine rocksdb` and connect to it"
        )
    if config.processes != 1:
        raise InvalidRequest("processes: a program runs one node; `dyn-cli node run` runs several")
    import_for_embedded_node(config)
    # The program may change its working directory while the node runs.
    return _with_paths(config, lambda path: str(Path(path).absolute()))


def has_ports(config: NodeConfig) -> bool:
    """Return whether the node listens for clients, peers or HTTP requests."""
    return bool(config.listen or config.peer_listen or config.http_listen)


def _with_paths(config: NodeConfig, convert: Callable[[str], str]) -> NodeConfig:
    paths = {"data_dir": config.data_dir, "security.directory": config.security.directory}
    converted = {name: convert(path) for name, path in paths.items() if path and path != IN_MEMORY}
    return with_values(config, converted)


def shared_config(
    data_dir: str | Path | None, seeds: Iterable[str], fields: Mapping[str, Any]
) -> NodeConfig:
    """Like `embedded_config`, for ``shared=True``. Symbolic links in paths are resolved."""
    config = embedded_config(data_dir, seeds, fields)
    if config.data_dir == IN_MEMORY:
        raise InvalidRequest("shared: processes can share only a store that has a data_dir")
    if config.seeds or config.peer_listen is not None:
        raise InvalidRequest(
            "shared: a shared store is a single node, without seeds or peer_listen; to use a"
            " cluster from several processes, run `dyn-cli node run` and connect to it"
        )
    config = _with_paths(config, os.path.realpath)
    # `given` lists the settings that the user has chosen. Remove a default name from it, because
    # that name depends on the path, which may differ between the processes.
    given = {n: origin for n, origin in config.given.items() if n != "name" or n in fields}
    return msgspec.structs.replace(config, given=given)


def _directory(data_dir: str | Path | None) -> str:
    """Return the path of the data directory, or `IN_MEMORY`."""
    if data_dir is None:
        return IN_MEMORY
    if str(data_dir) != IN_MEMORY:
        directory = data_directory(str(data_dir))
        # A path such as ./:memory: must not be mistaken for `IN_MEMORY`.
        return os.path.abspath(directory) if directory == IN_MEMORY else directory
    # The caller has passed ":memory:". That means in memory, unless such a directory has a store.
    if not holds_node(Path(IN_MEMORY)):
        return IN_MEMORY
    # Earlier releases took the name literally, and a program may depend on the data there.
    directory = os.path.abspath(IN_MEMORY)
    log.warning(
        "this store is not in memory, because a data directory named :memory: exists; rename"
        " the directory, or pass data_dir=None",
        directory=directory,
    )
    return directory
