"""A secure cluster with its users and their loads, which lasts for one incident."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from dyn_cli.bench.servers import Server
from dyn_cli.cluster.waiting import CONDITIONS, CONVERGED, TRANSFERS, Waiting
from dyn_cli.dev.state import PORT_STEP
from dyn_cli.dev.temporary import listens, wait_until
from dyn_cli.framework.failures import Failed, TimedOut
from dyn_cli.security.files import ADMIN, NODES_NAME, SecurityFiles, write_private
from dynamo_py.client.arguments import ConnectOptions
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError
from dynamo_py.net.security.authority import DAYS, Authority
from dynamo_py.net.security.node_names import NODE_NAMES
from dynamo_py.runtime.lifetimes import background
from studies.incidents.machine import Bridges, SmallDisk
from studies.incidents.node import FAULTS

NODES_MAX = 6
PARTITIONS = 32
CLIENT, PEER, HTTP = range(3)
"""The offsets of each node's ports."""
USERS = ("ann", "bob")
SETTLE_S = 120.0
STEPS_MAX = 100_000_000
"""Maximum number of steps of one load."""
FAILURE_PAUSE_S = 0.1

Step = Callable[[int], Awaitable[object]]
"""One operation of a load. It receives its sequence number."""


class PacedLoad:
    """Repeats a step, and counts the results."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._numbers = iter(range(STEPS_MAX))
        self._started_s = trio.current_time()
        self.succeeded = self.failed = 0
        self.last_error = ""

    def __str__(self) -> str:
        per_s = self.succeeded / (trio.current_time() - self._started_s)
        failures = f", {self.failed:,} failed ({self.last_error})" if self.failed else ""
        return f"{self.succeeded:,} operations ({per_s:,.0f}/s){failures}"

    async def run(self, interval_s: float) -> None:
        """Run one step at a time, and at most one per interval. Several tasks may call this."""
        for number in self._numbers:
            due_s = trio.current_time() + interval_s
            try:
                await self._step(number)
                self.succeeded += 1
            except DynamoError as error:
                self.failed += 1
                self.last_error = type(error).__name__
                await trio.sleep(FAILURE_PAUSE_S)
            await trio.sleep_until(due_s)


class Scene:
    """The nodes n1, n2 and so on. Prepare their options, disks and network before `start`."""

    admin: Store
    """The client of the admin user. Its own `admin` attribute is the administration API."""

    def __init__(self, directory: Path, port: int, cleanup: ExitStack, tasks: trio.Nursery) -> None:
        self._directory = directory
        self._port = port
        self._cleanup = cleanup
        self._tasks = tasks
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._network: Bridges | None = None
        self._files = files = SecurityFiles(directory / "security")
        files.create([Bridges.host(node) for node in range(1, NODES_MAX + 1)], ADMIN)
        key = (files.directory / "ca.key").read_bytes()
        self._authority = Authority.load(files.authorities.read_bytes(), key, datetime.now(UTC))
        # The caller's `DYN_` variables must not configure these nodes and commands.
        self._environment = {k: v for k, v in os.environ.items() if not k.startswith("DYN_")}
        self.partitions = PARTITIONS
        self.options: defaultdict[int, list[str]] = defaultdict(list)
        """Additional options of `dyn-cli node run`, by node."""
        self.certificate_days: dict[str, float] = {}
        """The remaining validity of certificates, by the name of a node or user."""

    # --- faults ---------------------------------------------------------------------------------

    def use_network(self, far: range = range(0), near: range = range(1, 4)) -> Bridges:
        """Give the nodes in ``near`` and ``far`` a network namespace each."""
        self._network = Bridges(near, far, self._cleanup)
        return self._network

    def use_small_disk(self, node: int) -> SmallDisk:
        """Put a node's data on a disk of its own."""
        return SmallDisk(self._path(node, "disk"), self._cleanup)

    def allow_faults(self, node: int) -> None:
        """Prepare a node for `disturb`."""
        self._path(node, "faults").write_bytes(FAULTS.pack(0, 0))

    def disturb(self, node: int, *, sync_s: float = 0, clock_offset_s: float = 0) -> None:
        """Slow down a running node's disk, or move its clock."""
        with self._path(node, "faults").open("r+b") as file:
            file.write(FAULTS.pack(sync_s, clock_offset_s))

    def kill(self, node: int) -> None:
        """Kill a node's process, if it still runs."""
        self._processes[node].kill()
        self._processes[node].wait()

    # --- nodes ----------------------------------------------------------------------------------

    async def start(self, nodes: int = 3) -> None:
        """Start a cluster, add the users, and wait until it has settled."""
        # Start n1 alone. If another program has its port, this fails before the other nodes can try
        # to join that program.
        await self.launch(1)
        await self.launch(*range(2, nodes + 1))
        self.admin = await self.connect(ADMIN)
        await self.wait_settled(nodes)
        for user in USERS:
            await self.admin.admin.add_user(user)
            await self.admin.admin.grant(user, "write", everything=True)

    async def launch(self, *nodes: int) -> None:
        """Start new or killed nodes, and wait until they listen."""
        for node in nodes:
            self._spawn(node)
        for node in nodes:
            is_up = partial(self._listens, node)
            await wait_until(is_up, f"n{node} does not listen", within_s=SETTLE_S)

    async def wait_settled(self, nodes: int, within_s: float = SETTLE_S) -> None:
        """Wait until the cluster has this many nodes, and no membership change is running."""

        async def has_nodes() -> bool:
            status = await self.admin.admin.status(timeout=within_s)
            return len(status.nodes) == nodes and all(each.tokens for each in status.nodes)

        await wait_until(has_nodes, f"there are not {nodes} nodes", within_s=within_s, poll_s=0.5)
        checks = [CONDITIONS[each].new_check(()) for each in (CONVERGED, TRANSFERS)]
        waiting = Waiting(checks, poll_s=0.5)
        with trio.move_on_after(within_s):
            await waiting.until_met(self.admin)
            return
        raise TimedOut(f"the cluster has not settled after {within_s:g} s: {waiting.pending}")

    def server(self, node: int) -> Server:
        """Return a node's process, and the admin's access to its metrics."""
        access = ConnectOptions(
            tls=str(self._files.authorities), credential=f"cert:{self._directory / ADMIN}.pem"
        )
        return Server(f"n{node}", self._processes[node].pid, self._address(node, HTTP), access)

    def _path(self, node: int, kind: str) -> Path:
        return self._directory / f"n{node}.{kind}"

    def _address(self, node: int, offset: int) -> str:
        host = self._network.host(node) if self._network else "127.0.0.1"
        return f"{host}:{self._port + PORT_STEP * (node - 1) + offset}"

    async def _listens(self, node: int) -> bool:
        if self._processes[node].poll() is not None:
            last_line = self._path(node, "log").read_text().strip().rpartition("\n")[2]
            raise Failed(f"n{node} did not start: {last_line}")
        return await listens(self._address(node, CLIENT))

    def _certify(self, node: int) -> Path:
        """Create a node's security directory, with a certificate of its own."""
        directory = self._path(node, "security")
        if directory.exists():
            return directory
        shutil.copytree(self._files.nodes, directory)
        # The certificate covers the usual host and node names, and the node's address on a bridge.
        names = {*self._files.hosts(), *(directory / NODE_NAMES).read_text().split()}
        names.add(Bridges.host(node))
        days = self.certificate_days.get(f"n{node}", DAYS)
        signed = self._authority.sign_node(NODES_NAME, sorted(names), days=days)
        write_private(directory / "tls.key", signed.key)
        write_private(directory / "tls.crt", signed.certificate)
        return directory

    def _command(self, node: int) -> list[str]:
        """Return the command line that runs a node through `studies.incidents.node`."""
        faults = self._path(node, "faults")
        command = self._network.prefix(node).split() if self._network else []
        # That module takes this process's id and the faults file, and passes the rest to `dyn-cli`.
        command += [sys.executable, "-P", "-m", "studies.incidents.node", str(os.getpid())]
        command.append(str(faults) if faults.exists() else "")
        command += ["node", "run", "--name", f"n{node}"]
        command += ["--data", f"{self._path(node, 'disk')}/data"]
        command += ["--listen", self._address(node, CLIENT)]
        command += ["--peer-listen", self._address(node, PEER)]
        command += ["--http", self._address(node, HTTP)]
        command += ["--security", str(self._certify(node))]
        command += ["--partitions", str(self.partitions), *self.options[node]]
        if node > 1:
            command += ["--seed", self._address(1, PEER)]
        return command

    def _spawn(self, node: int) -> None:
        command = self._command(node)
        with self._path(node, "log").open("ab") as log:
            self._processes[node] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment
            )
        self._cleanup.callback(self.kill, node)

    # --- clients --------------------------------------------------------------------------------

    async def connect(self, user: str) -> Store:
        """Return a new client of a user, which stays open until the scene ends."""
        signed = self._authority.sign_user(user, days=self.certificate_days.get(user, DAYS))
        path, tls = self._directory / f"{user}.pem", str(self._files.authorities)
        if not path.exists():
            write_private(path, signed.certificate + signed.key)

        # A background task owns the client, so that the client outlives this call.
        async def hold(task_status: trio.TaskStatus[Store]) -> None:
            address = self._address(1, CLIENT)
            async with connect(address, region="", tls=tls, credential=f"cert:{path}") as store:
                task_status.started(store)
                await trio.sleep_forever()

        store: Store = await self._tasks.start(hold)
        return store

    def load(self, step: Step, *, per_s: float, in_flight: int = 1) -> PacedLoad:
        """Repeat a step until the scene ends, at a rate of at most ``per_s``."""
        load = PacedLoad(step)
        for _ in range(in_flight):
            # Each task runs one step per interval, so together they reach ``per_s``.
            self._tasks.start_soon(load.run, in_flight / per_s)
        return load

    async def run_command(self, arguments: Sequence[str]) -> subprocess.CompletedProcess[bytes]:
        """Run `dyn-cli` as the admin, with only the address of n1."""
        return await trio.run_process(
            [sys.executable, "-P", "-m", "dyn_cli", "--node", self._address(1, CLIENT), *arguments],
            env=self._environment | self._files.variables,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )


@asynccontextmanager
async def new_scene(port: int) -> AsyncIterator[Scene]:
    """Provide a scene, and remove its clients, nodes, disks and network afterwards."""
    with TemporaryDirectory(prefix="dynamo-") as directory, ExitStack() as cleanup:
        async with background() as tasks:
            yield Scene(Path(directory), port, cleanup, tasks)
