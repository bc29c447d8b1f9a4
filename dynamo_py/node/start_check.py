"""Checks whether a node could start, without starting it or changing anything.

The check takes the steps of a start, in the same order and with the same functions:

1. Open the data directory, on a file system that skips all changes (`dynamo_py.storage.dry_run`).
2. Read the certificates.
3. Bind the ports, and release them.

Root repeats the first two steps as the user that would run the node.

A node may be running on the directory. Its lock and its ports are then no obstacle, because a
restart releases them. The store is never opened, because that would replay its commit log.
"""

from __future__ import annotations

import errno
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import trio

from dynamo_py.cluster.joining.certified_address import CertifiedAddress
from dynamo_py.cluster.joining.founding import refuse_long_zone, refuse_lost_state
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.seeds import WAIT_S, Seeds
from dynamo_py.config import NodeConfig
from dynamo_py.errors import InvalidRequest, StorageError, WrongState
from dynamo_py.net.security.exposure import hosts_of_cluster
from dynamo_py.net.security.node_security import NodeSecurity
from dynamo_py.net.security.private_files import check_replaceable
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.node.process_configs import share_a_port
from dynamo_py.runtime.environment import Connection, Environment, Listening, Transport
from dynamo_py.runtime.loop.event_loop import run_alone
from dynamo_py.server.access.access_control import read_first_admin, writing_own_token
from dynamo_py.storage.dry_run import DryRunFiles, check_store_files
from dynamo_py.storage.node_storage import open_directory

UNKNOWN_USER = 65534
"""The id of ``nobody``, which stands for any user other than root."""


def check_start(config: NodeConfig) -> list[str]:
    """Raise the `DynamoError` that would end this node's start. Otherwise return its warnings."""
    environment, files = real_environment(), DryRunFiles()
    with open_directory(config.checked(), environment, files) as directory:
        check_store_files(directory.database_path)
        has_lost_store = directory.identity.cluster_id and not directory.database_path.exists()
        if has_lost_store and not (config.seeds or directory.peers):
            refuse_lost_state(config)
        if config.seeds and (has_lost_store or not directory.identity.cluster_id):
            refuse_long_zone(config)
    user_id, groups = _service_user(config)
    # This also imports the modules, which the service's user may be unable to read.
    security = _read_certificates(config, environment, user_id)
    if user_id != os.geteuid():
        _check_directory_as(user_id, groups, config, environment)
        _read_certificates_as(user_id, groups, config, environment)
    if config.security.directory:
        with writing_own_token(Path(config.data_dir)) as path:
            check_replaceable(path)
    transport = environment.transport
    if files.has_found_lock:
        transport = _BesideRunningNode(transport)
    warnings = run_alone(_check_ports, config, environment, transport, security)
    return [*config.warnings(), *filter(None, [security.why_unusable(), *warnings])]


def _read_certificates(config: NodeConfig, environment: Environment, user_id: int) -> NodeSecurity:
    security = NodeSecurity(
        config.security,
        wall_ms=environment.clock.wall_ms,
        hosts=lambda: hosts_of_cluster(config),
        user_id=user_id,
    )
    if config.security.directory:
        read_first_admin(config)
    return security


def _check_directory_as(
    user_id: int, groups: list[int], config: NodeConfig, environment: Environment
) -> None:
    """Raise `WrongState` if the data directory holds files that its owner cannot use."""
    with _acting_as(user_id, groups):
        # A service manager may create the directory, or make it reachable only for the service.
        if not os.path.exists(config.data_dir):
            return
        try:
            with open_directory(config, environment, DryRunFiles()) as directory:
                check_store_files(directory.database_path)
        except (StorageError, WrongState) as error:
            raise WrongState(
                f"user {user_id} owns the data directory, but cannot use it ({error.message}):"
                " give the directory and all its files to the user that runs the node"
            ) from error


def _read_certificates_as(
    user_id: int, groups: list[int], config: NodeConfig, environment: Environment
) -> None:
    with _acting_as(user_id, groups):
        try:
            _read_certificates(config, environment, user_id)
        except InvalidRequest as error:
            raise InvalidRequest(
                f"user {user_id} cannot read the certificates ({error.message}): give the files"
                " mode 640, their directory mode 750, and both a group of that user"
            ) from error


def _service_user(config: NodeConfig) -> tuple[int, list[int]]:
    """Return the user that would run the node, and its groups if root checks for another user."""
    if os.geteuid():
        return os.geteuid(), []
    data = Path(config.data_dir).absolute()
    owner = next(each for each in (data, *data.parents) if os.path.exists(each)).stat()
    user_id, groups = owner.st_uid, [owner.st_gid] if owner.st_gid else []
    with suppress(KeyError):
        account = pwd.getpwuid(user_id)
        groups += os.getgrouplist(account.pw_name, account.pw_gid) if user_id else []
    if not config.security.directory:
        return user_id, groups or [UNKNOWN_USER]
    from dynamo_py.net.security.node_keys import files_in

    with suppress(OSError):
        key = (files_in(Path(config.security.directory)) / "tls.key").stat()
        # A service can get the key's group from its unit, which the user database does not show.
        groups += [key.st_gid] if key.st_gid else []
        # Before a node's first start, only that group may show that another user will run it.
        if key.st_gid and key.st_mode & stat.S_IRGRP and not data.exists():
            user_id = user_id or UNKNOWN_USER
    return user_id, groups or [UNKNOWN_USER]


@contextmanager
def _acting_as(user_id: int, groups: list[int]) -> Iterator[None]:
    """Take another user's ids as root, so that the kernel checks that user's access."""
    with ExitStack() as undo:
        with suppress(OSError):  # In a container, root may be unable to change its ids.
            own_groups, own_group = os.getgroups(), os.getegid()
            os.setgroups(groups)
            undo.callback(os.setgroups, own_groups)
            os.setegid(groups[0])
            undo.callback(os.setegid, own_group)
            os.seteuid(user_id)
            undo.callback(os.seteuid, 0)
        yield


async def _check_ports(
    config: NodeConfig, environment: Environment, transport: Transport, security: NodeSecurity
) -> list[str]:
    """Bind the ports and release them. Return the warnings that depend on their addresses."""
    ports = Ports(security.is_certified)
    try:
        await ports.bind(config, transport)
    finally:
        await ports.aclose()
    seeds = Seeds(config.seeds, environment.look_up, expect=config.expect)
    address = CertifiedAddress(config, ports, seeds, security)
    await address.refresh()
    if address.why_rejected:  # The certificate may name a seed that resolves to the address.
        with trio.move_on_after(WAIT_S):
            await seeds.refresh()
    return [*security.warnings(ports.addresses), address.why_rejected]


class _BesideRunningNode:
    """A `Transport` that assumes that a port in use belongs to the node that is running."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._taken: list[str] = []

    async def connect(self, address: str) -> Connection:
        return await self._transport.connect(address)

    async def listen(self, address: str) -> Listening:
        is_repeated = any(share_a_port(address, other) for other in self._taken)
        self._taken.append(address)
        try:
            return await self._transport.listen(address)
        except WrongState as error:
            if is_repeated or getattr(error.__cause__, "errno", None) != errno.EADDRINUSE:
                raise
        return _HeldPort(address)


class _HeldPort:
    """A `Listening` that stands for a port of the running node."""

    def __init__(self, address: str) -> None:
        self.address = address

    async def accept(self) -> Connection:
        raise NotImplementedError

    def waiting(self) -> int:
        return 0

    def set_pace(self, backlog: int, *, is_eager: bool) -> None:
        pass

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()
