"""Finds the members that a server still has to run after ``processes`` was lowered or dropped.

Only a membership change may take replicas away. If a new settings file could stop members, its
rollout would cost many partitions their majority, although every restart succeeds.

A directory such as ``data-3`` may also belong to a node that has left, or that is started
separately. Only the stored cluster state tells these cases apart. It is read from this server's own
store if possible, because locking another directory could keep that directory's node from starting.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial
from pathlib import Path

import msgspec

from dynamo_py.cluster.maps.members import REMOVED
from dynamo_py.cluster.state import KEY, decode_row
from dynamo_py.config import NodeConfig
from dynamo_py.errors import DynamoError
from dynamo_py.node.process_configs import directory_of_node, numbered, surplus_numbers
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import command
from dynamo_py.storage import process_lock
from dynamo_py.storage.directory import LOCK_FILE, NodeIdentity, read_identity
from dynamo_py.storage.engine import STORE_NAMES, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.wire.peer.membership import MemberEntry

log = get_logger("dynamo_py.node.surplus_nodes")


def surplus_members(config: NodeConfig) -> list[int]:
    """Return the numbers above ``config.processes`` whose nodes have to run, and log the remedy.

    Call this before any thread or node starts. It opens no store unless such a directory exists.
    """
    numbers = surplus_numbers(config)
    if not numbers:
        return []
    server, members = _Server(config), []
    for number in numbers:
        name, directory = numbered(config.name, number), directory_of_node(config, number)
        reason = server.why_not_started(number)
        if not reason:
            members.append(number)
            log.warning(
                "a node is started although processes is lower, because it is still a member",
                node=name,
                advice=f"raise processes to {number}, or retire the node with"
                f" {command('cluster leave', server.stored_name(number) or name)},"
                f" and delete {directory} after the node has exited",
            )
        elif "processes" in config.given:
            log.warning("a data directory is not used", directory=directory, reason=reason)
    return members


class _Server:
    """Compares a server's surplus directories with its stored cluster state."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._members_in = cache(partial(_stored_members, config))
        configured = (self._directory(n) for n in range(1, config.processes + 1))
        joined = ((each, own) for each in configured if (own := _identity(each)) and own.cluster_id)
        self._own = next(joined, None)
        """The first configured directory that belongs to a cluster, and its identity."""

    def why_not_started(self, number: int) -> str:
        """Return why the node in this surplus directory must not run, or "" if it has to."""
        config, directory = self._config, self._directory(number)
        identity = _identity(directory)
        if identity is None:
            return "its node.json cannot be read"
        if self._is_of_other_cluster(identity):
            return "it belongs to another cluster"
        # Without the setting, the server may never have had several processes.
        has_setting = "processes" in config.given
        if not has_setting and _is_in_use(directory):
            return "another process uses it"
        entry = self._entry(directory)
        if entry is None:
            # The node may be a member with a damaged store, which it replaces when it runs.
            return "" if has_setting and identity.cluster_id else "its node is no known member"
        if entry.state == REMOVED:
            return f"{entry.name} has left the cluster or was removed"
        # The server may have been renamed since the node joined.
        first_names = config.name, entry.machine, self.stored_name(1)
        if not entry.machine or entry.name not in (numbered(n, number) for n in first_names):
            return f"{entry.name} was started separately"
        return ""

    def stored_name(self, number: int) -> str:
        """Return the name under which this node has joined, or "" if it is unknown."""
        entry = self._entry(self._directory(number))
        return entry.name if entry else ""

    def _is_of_other_cluster(self, identity: NodeIdentity) -> bool:
        if self._own is not None:
            return identity.cluster_id not in (None, self._own[1].cluster_id)
        # Without seeds, the first node is about to found a new cluster.
        return not self._config.seeds or identity.cluster_name != self._config.cluster

    def _entry(self, directory: Path) -> MemberEntry | None:
        """Return the member entry of the node in ``directory``, or None if no store has one."""
        identity = _identity(directory)
        if identity is None:
            return None
        sources = [self._own[0]] if self._own else []
        if identity.cluster_id:
            sources.append(directory)
        node = bytes.fromhex(identity.node_id)
        entries = (entry for source in sources for entry in self._members_in(source))
        return next((entry for entry in entries if entry.node == node), None)

    def _directory(self, number: int) -> Path:
        return Path(directory_of_node(self._config, number))


def _identity(directory: Path) -> NodeIdentity | None:
    try:
        return read_identity(directory)
    except DynamoError:
        return None


def _is_in_use(directory: Path) -> bool:
    try:
        return process_lock.is_locked(directory / LOCK_FILE)
    except OSError:  # The directory belongs to another user.
        return True


def _stored_members(config: NodeConfig, directory: Path) -> list[MemberEntry]:
    """Return the members that the store in ``directory`` lists, or none if it is unreadable."""
    with suppress(DynamoError, msgspec.DecodeError):
        row = msgspec.msgpack.decode(_in_child(partial(_state_row, config, directory)))
        return list(decode_row(row).members) if row else []
    return []


def _state_row(config: NodeConfig, directory: Path) -> bytes | None:
    """Return the stored cluster state. The lock on ``directory`` lasts until the process exits."""
    process_lock.lock(directory / LOCK_FILE)
    identity = read_identity(directory)
    # The engine would create a missing store.
    if identity is None or not (path := directory / STORE_NAMES[identity.engine]).exists():
        return None
    with closing(LoggedEngine(path, config.durability)) as engine:
        return engine.get(Space.META, 0, KEY)


def _in_child(read: Callable[[], bytes | None]) -> bytes:
    """Call ``read`` in a child process. Return its result in MessagePack, or b"" if it fails.

    RocksDB keeps its threads after a store is closed, and the nodes that this process forks later
    would wait for those threads forever.
    """
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.close(reader)
            with open(writer, "wb") as pipe:
                pipe.write(msgspec.msgpack.encode(read()))
        finally:
            os._exit(0)  # The node itself reports what is wrong with its directory.
    os.close(writer)
    try:
        with open(reader, "rb") as pipe:
            return pipe.read()
    finally:
        os.waitpid(child, 0)
