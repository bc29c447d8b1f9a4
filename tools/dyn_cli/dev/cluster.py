"""`DevCluster`, which starts, stops and signals the nodes of a dev cluster.

Its methods wait for conditions, never for a fixed time. If a node's process exits during a wait,
the wait fails early with an error that names the node and quotes its log.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import msgspec
import trio

from dyn_cli.dev import DIRECTORY
from dyn_cli.dev.processes import ProcessState, send, spawn, state_of, terminate, wait_state
from dyn_cli.dev.state import (
    CLUSTER_NAME,
    LOCK_FILE,
    STATE_FILE,
    ClusterEntry,
    DevDirectory,
    NodeEntry,
    ProcessEntry,
)
from dyn_cli.framework.failures import Refused, TimedOut
from dyn_cli.security.files import ADMIN, SecurityFiles
from dynamo_py.runtime.observability.shell import command_line, quoted

if TYPE_CHECKING:
    from dynamo_py.client.arguments import ConnectOptions
    from dynamo_py.wire.client.cluster import Status

READY_S = 30.0
"""How long a node, or the whole cluster, may take to become ready."""
STOP_S = 10.0
"""How long nodes may take to stop after SIGTERM."""
KILLED_S = 5.0
"""How long a process may take to exit, pause or resume after a signal."""
POLL_S = 0.05
TAIL_LINES = 10
REMOVED = "is removed from cluster"
"""Text in the last log line of a node that exited because it is no longer a cluster member."""

WhyNot: TypeAlias = "Callable[[Status | None, str | None], str | None]"
"""A readiness check. It takes the status that a node reported and the node's id, and returns the
reason why the node is not ready, or None if it is ready."""

_ALIVE = (ProcessState.RUNNING, ProcessState.PAUSED)


class DevCluster:
    """The dev cluster in one directory. Every change is saved to its state file."""

    def __init__(
        self, directory: DevDirectory, entry: ClusterEntry, source: Path | None = None
    ) -> None:
        """Wrap a cluster. To run the nodes from another source tree, pass its path as
        ``source``."""
        self.directory = directory
        self._entry = entry
        self._source = source
        self._log_starts: dict[int, int] = {}
        """For each node that this object has launched, the size of its log before that launch."""

    @classmethod
    def open(cls, path: Path) -> DevCluster:
        """Open the cluster in a directory. Raises `Refused` if there is none."""
        directory = DevDirectory(path)
        entry = directory.load()
        if entry is not None:
            return cls(directory, entry)
        # The user may have named the parent of the cluster's directory.
        within = path / DIRECTORY
        if (within / STATE_FILE).exists():
            raise Refused(f"the dev cluster is in {within}: say --dir {quoted(within)}")
        raise Refused(
            f"there is no dev cluster in {directory.path}: say where it is with --dir, or create"
            f" one with {command_line('dev up', dir=dir_option(path))}"
        )

    @property
    def nodes(self) -> tuple[NodeEntry, ...]:
        """All nodes, ordered by number."""
        return self._entry.nodes

    @property
    def _members(self) -> list[NodeEntry]:
        """The nodes that are not known to have left the cluster."""
        return [node for node in self.nodes if not node.is_gone]

    @property
    def addresses(self) -> tuple[str, ...]:
        """The client addresses of the members in the default region."""
        return self._entry.addresses_in(self._default_region)

    @property
    def _default_region(self) -> str:
        """``DYN_REGION`` if the cluster has that region, and otherwise its first region."""
        wanted, regions = os.environ.get("DYN_REGION", ""), self._entry.regions
        return wanted if wanted in regions or not regions else regions[0]

    def _members_in(self, region: str) -> list[NodeEntry]:
        return [node for node in self._members if node.region == region]

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables for connecting as the admin. Empty unless the cluster is
        secure."""
        return SecurityFiles(self.directory.security).variables if self._entry.is_secure else {}

    @property
    def access(self) -> ConnectOptions:
        """The keyword arguments for `connect` that correspond to `variables`."""
        from dynamo_py.client.arguments import options_from

        return options_from(self.variables)

    def node(self, number: int) -> NodeEntry:
        """Return the node with this number, or raise `KeyError`."""
        return self._entry.node(number)

    def state(self, number: int) -> ProcessState:
        """Return whether the node's process is running, paused or stopped."""
        return state_of(self.node(number).process)

    def pid(self, number: int) -> int | None:
        """Return the pid of the node's process, or None if it has exited."""
        process = self.node(number).process
        return None if process is None or state_of(process) is ProcessState.STOPPED else process.pid

    # --- all nodes ------------------------------------------------------------------------------

    async def up(self) -> None:
        """Start stopped nodes, resume paused nodes, and wait until all are ready.

        Raises `Refused` if a node's process exits, and `TimedOut` if the nodes do not become ready.
        After a failure, the nodes that this call started are stopped again. If the cluster was new,
        everything except its logs is deleted.
        """
        # A cluster is founded once it has been ready. Until then, node 1 has to start first, and
        # each further region has to be added.
        is_new = not self._entry.is_founded and not any(n.process for n in self.nodes)
        if self._entry.is_secure:
            files = SecurityFiles(self.directory.security)
            if not files.has_authority:
                files.create([], ADMIN)
        stopped = [n.number for n in self._members if self.state(n.number) is ProcessState.STOPPED]
        for node in self.nodes:
            if self.state(node.number) is ProcessState.PAUSED:
                await self.resume(node.number)
        try:
            if not self._entry.is_founded:
                await self._start_founder()
            for number in stopped:
                if self.state(number) is ProcessState.STOPPED:
                    self.launch(number)
            for region in self._entry.regions:
                if not self._entry.is_founded and region != self.node(1).region:
                    await self._add_region(region)
                await self._wait_ready(region)
            self._save(msgspec.structs.replace(self._entry, is_founded=True))
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._stop_all(stopped)
            if is_new:
                self.purge(keeps_logs=True)
            raise

    async def _wait_ready(self, region: str) -> None:
        """Wait until each node of the region sees all its members as ready for a quorum write."""
        from dyn_cli.dev.readiness import why_not_ready

        def why_not(status: Status | None, node_id: str | None) -> str | None:
            ids = {each.name: self.directory.id_of(each) for each in self._members_in(region)}
            return why_not_ready(status, ids)

        await self._wait([node.number for node in self._members_in(region)], why_not)

    async def _add_region(self, region: str) -> None:
        """Add a region whose nodes have been launched, and wait until it is active."""
        from dyn_cli.cluster.region_changes import add_region
        from dynamo_py.client.connecting import connect

        numbers = tuple(node.number for node in self._members_in(region))
        pending = "its nodes have not started"

        def on_wait(reason: str) -> None:
            nonlocal pending
            pending = reason
            self._check_alive(numbers)

        # region="" accepts a node of any region, even if DYN_REGION is set.
        with trio.move_on_after(2 * READY_S):
            async with connect(self.node(1).client, region="", **self.access) as store:
                await add_region(store, region, min(self._entry.replicas, len(numbers)), on_wait)
                return
        raise TimedOut(f"region {region} is not ready after {2 * READY_S:g} s: {pending}")

    async def down(self) -> None:
        """Stop all nodes. Their data is kept."""
        await self._stop_all([node.number for node in self.nodes])

    async def add(
        self, *, is_staged: bool, zone: str = "", weight: int = 1, region: str = ""
    ) -> NodeEntry:
        """Start a new node and wait until it is a member or, with ``is_staged``, is waiting to
        join.

        Raises `Refused` or `TimedOut` on failure, in which case the new node is removed again.
        """
        if not any(self.state(node.number) is ProcessState.RUNNING for node in self._members):
            start = command_line("dev up", dir=dir_option(self.directory.path))
            raise Refused(f"no node is running: start the cluster with {start}")
        from dyn_cli.dev.readiness import why_not_joined

        before = self._entry
        # Without --regions, the only region is saved as "" and is called "main".
        regions = {each or "main": each for each in before.regions}
        if region and region not in regions:
            raise Refused(f"the cluster has no region {region!r}, only {', '.join(regions)}")
        region = regions.get(region, self._default_region)
        self._save(before.with_new_node(zone=zone, weight=weight, region=region))
        added = self.nodes[-1]
        try:
            if self.directory.data_of(added).exists():
                raise Refused(f"{self.directory.data_of(added)} exists already: delete it first")
            self.launch(added.number, is_staged=is_staged)
            await self._wait([added.number], partial(why_not_joined, is_staged=is_staged))
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._stop_all([added.number])
            # Delete the data directory only if the new node ran. Otherwise it is not ours.
            if self.node(added.number).process is not None:
                shutil.rmtree(self.directory.data_of(added), ignore_errors=True)
            self._save(before)
            raise
        return self.node(added.number)

    def purge(self, *, keeps_logs: bool = False) -> None:
        """Delete the cluster and all its data. The nodes must be stopped first."""
        for node in self.nodes:
            assert self.state(node.number) is ProcessState.STOPPED
            shutil.rmtree(self.directory.data_of(node), ignore_errors=True)
            if not keeps_logs:
                self.directory.log_of(node).unlink(missing_ok=True)
        shutil.rmtree(self.directory.security, ignore_errors=True)
        for name in (STATE_FILE, LOCK_FILE):
            (self.directory.path / name).unlink(missing_ok=True)
        if not any(self.directory.path.iterdir()):
            self.directory.path.rmdir()

    async def _start_founder(self) -> None:
        """Start node 1, which creates the cluster, and wait until it responds.

        The other nodes must not start earlier. If a node of another cluster were using node 1's
        port, they would join that cluster.
        """
        from dyn_cli.dev.readiness import why_not_answering

        if self.state(1) is ProcessState.STOPPED:
            self.launch(1)
        await self._wait([1], why_not_answering)

    async def _stop_all(self, numbers: Iterable[int]) -> None:
        """Send SIGTERM to the nodes, and SIGKILL to any that are still running after `STOP_S`."""
        nodes = map(self.node, numbers)
        processes = [node.process for node in nodes if node.process is not None]
        for process in processes:
            terminate(process)
        deadline = trio.current_time() + STOP_S
        for process in processes:
            left_s = max(0.0, deadline - trio.current_time())
            if not await wait_state(process, ProcessState.STOPPED, timeout_s=left_s):
                await self._signal(process, signal.SIGKILL, ProcessState.STOPPED)

    async def wait_for(self, *conditions: str, within_s: float, poll_s: float = 1.0) -> None:
        """Wait for conditions named as in `cluster wait`. Raises `TimedOut`.

        Each poll causes work on all nodes, so a small ``poll_s`` slows down clients.
        """
        from dyn_cli.cluster.waiting import CONDITIONS, Waiting
        from dynamo_py.client.connecting import connect

        # The argument of `new_check` lists the nodes to ignore.
        checks = [CONDITIONS[each].new_check(()) for each in conditions]
        waiting = Waiting(checks, poll_s=poll_s)
        # region="" accepts a node of any region, even if DYN_REGION is set.
        with trio.move_on_after(within_s):
            async with connect(*self.addresses, region="", **self.access) as store:
                await waiting.until_met(store)
                return
        raise TimedOut(f"not done within {within_s:g} s: {waiting.pending}")

    # --- one node -------------------------------------------------------------------------------

    def launch(self, number: int, *, is_staged: bool = False) -> None:
        """Start the process of a stopped node, and return without waiting for it."""
        node = self.node(number)
        log = self.directory.log_of(node)
        self._log_starts[number] = log.stat().st_size if log.exists() else 0
        arguments = self._arguments(node) + (["--stage"] if is_staged else [])
        process = spawn(arguments, log=log)
        self._save(self._entry.with_node(msgspec.structs.replace(node, process=process)))

    async def start(self, number: int) -> None:
        """Start a stopped node and wait until it serves requests. Raises `Refused` or `TimedOut`.

        A starting node serves requests only after a majority of the nodes has responded to it. If
        fewer nodes are running, this waits only until the node reports its status.
        """
        from dyn_cli.dev.readiness import why_not_answering, why_not_serving

        self._process_in(ProcessState.STOPPED, number=number, action="start")
        try:
            self.launch(number)
            states = [self.state(n.number) for n in self._members_in(self.node(number).region)]
            has_majority = states.count(ProcessState.RUNNING) > len(states) // 2
            await self._wait([number], why_not_serving if has_majority else why_not_answering)
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._stop_all([number])
            raise

    async def stop(self, number: int) -> None:
        """Stop a node gracefully with SIGTERM. Raises `TimedOut` if it does not exit."""
        process = self._process_in(*_ALIVE, number=number, action="stop")
        terminate(process)
        if not await wait_state(process, ProcessState.STOPPED, timeout_s=STOP_S + KILLED_S):
            name = self.node(number).name
            raise TimedOut(
                f"{name} has not stopped within {STOP_S + KILLED_S:g} s: end it with"
                f" {command_line('dev kill', number, dir=dir_option(self.directory.path))}"
            )

    async def kill(self, number: int) -> None:
        """Kill a node with SIGKILL, which simulates a crash."""
        process = self._process_in(*_ALIVE, number=number, action="kill")
        await self._signal(process, signal.SIGKILL, ProcessState.STOPPED)

    async def pause(self, number: int) -> None:
        """Freeze a running node. Its connections stay open, but it does not respond."""
        process = self._process_in(ProcessState.RUNNING, number=number, action="pause")
        await self._signal(process, signal.SIGSTOP, ProcessState.PAUSED)

    async def resume(self, number: int) -> None:
        """Resume a paused node."""
        process = self._process_in(ProcessState.PAUSED, number=number, action="resume")
        await self._signal(process, signal.SIGCONT, ProcessState.RUNNING)

    async def _signal(
        self, process: ProcessEntry, which: signal.Signals, wanted: ProcessState
    ) -> None:
        send(process, which)
        await wait_state(process, wanted, ProcessState.STOPPED, timeout_s=KILLED_S)

    def _process_in(self, *wanted: ProcessState, number: int, action: str) -> ProcessEntry:
        """Return the node's process. Raises `Refused` unless it is in one of the ``wanted``
        states."""
        node, state = self.node(number), self.state(number)
        if state not in wanted:
            raise Refused(f"cannot {action} {node.name}: it is {state.value}")
        # A node has no process only if it is not running. In that case the caller is `start`, which
        # ignores the result.
        return node.process or ProcessEntry(0, "")

    # --- processes and logs ---------------------------------------------------------------------

    def _arguments(self, node: NodeEntry) -> list[str]:
        """Return the command line that runs ``node``."""
        # With -P, a ring.py in the user's working directory cannot shadow the `ring` package.
        arguments = [sys.executable, "-P", "-m", "dyn_cli", "node", "run"]
        if self._source:
            arguments = ["/usr/bin/env", python_path(self._source), *arguments]
        arguments += ["--name", node.name, "--data", str(self.directory.data_of(node))]
        arguments += ["--listen", node.client, "--peer-listen", node.peer, "--http", node.http]
        arguments += ["--cluster", CLUSTER_NAME, "--partitions", str(self._entry.partitions)]
        arguments += ["--replicas", str(self._entry.replicas), "--weight", str(node.weight)]
        if node.region:
            arguments += ["--region", node.region]
        if node.zone:
            arguments += ["--zone", node.zone]
        if self._entry.is_secure:
            arguments += ["--security", str(SecurityFiles(self.directory.security).nodes)]
        for seed in self._seeds_of(node):
            arguments += ["--seed", seed]
        return arguments

    def _seeds_of(self, node: NodeEntry) -> list[str]:
        """Return a node's seeds: node 1 while the cluster is being created, later all other
        nodes."""
        if not self._entry.is_founded:
            return [] if node.number == 1 else [self.node(1).peer]
        return [other.peer for other in self._members if other.number != node.number]

    def _save(self, entry: ClusterEntry) -> None:
        self._entry = entry
        self.directory.save(entry)

    async def _reason(self, node: NodeEntry, why_not: WhyNot) -> str | None:
        """Ask the node for its status, and return why it is not ready, or None if it is."""
        # Imported lazily, because `dev status` and `dev kill` start faster without the client.
        from dyn_cli.dev.readiness import ask_status

        return why_not(await ask_status(node.client, self.access), self.directory.id_of(node))

    async def _wait(self, numbers: Iterable[int], why_not: WhyNot) -> None:
        """Wait until the readiness check ``why_not`` passes for each of the nodes."""
        deadline = trio.current_time() + READY_S
        awaited = tuple(numbers)
        for number in awaited:
            node = self.node(number)
            asked_s = trio.current_time()
            while reason := await self._reason(node, why_not):
                self._check_alive(awaited)
                # `_check_alive` may have just found that the node was removed from the cluster.
                if self.node(number).is_gone:
                    break
                if trio.current_time() >= deadline:
                    raise TimedOut(
                        f"{node.name} is not ready after {READY_S:g} s: {reason}. Its log ends:"
                        f" {' | '.join(self.tail(number, TAIL_LINES))}"
                    )
                # Each poll causes work on all nodes, so poll less often if they respond slowly.
                await trio.sleep(max(POLL_S, trio.current_time() - asked_s))
                asked_s = trio.current_time()

    def _check_alive(self, awaited: tuple[int, ...]) -> None:
        """Raise `Refused` if one of these nodes was started by this object and has since exited.

        If several nodes are awaited, a node that exited because it was removed from the cluster is
        not an error. It is marked as gone, so that the others can start without it.
        """
        for number in awaited:
            was_launched = number in self._log_starts
            if not was_launched or self.state(number) is not ProcessState.STOPPED:
                continue
            (last_line,) = self.tail(number, 1) or ["its log is empty"]
            if REMOVED in last_line and len(awaited) > 1:
                self._mark_gone(number)
                continue
            raise Refused(f"{self.node(number).name} did not start: {self._why_exited(last_line)}")

    def _why_exited(self, last_line: str) -> str:
        """Return the error in a node's last log line, with advice that fits a dev cluster."""
        reason = last_line.removeprefix("dyn-cli: ")
        if "address already in use" not in reason:
            return reason
        # Cut off the node's own advice. A founded cluster's ports can no longer be changed.
        problem = reason.partition(": choose")[0]
        if self._entry.is_founded:
            return f"{problem}: end what listens there"
        return f"{problem}: choose other ports with --base-port"

    def _mark_gone(self, number: int) -> None:
        """Record that a node has left the cluster, so that the other nodes start without it."""
        node = msgspec.structs.replace(self.node(number), is_gone=True, process=None)
        self._save(self._entry.with_node(node))

    def tail(self, number: int, lines: int) -> list[str]:
        """Return the last lines of a node's log. If this object started the node, skip older
        runs."""
        log = self.directory.log_of(self.node(number))
        if not log.exists():
            return []
        with log.open("rb") as file:
            file.seek(self._log_starts.get(number, 0))
            text = file.read().decode(errors="replace")
        return text.strip().splitlines()[-lines:]


def python_path(source: Path) -> str:
    """Return the ``PYTHONPATH=...`` assignment that makes Python import from a source tree."""
    return f"PYTHONPATH={source}:{source / 'tools'}"


def dir_option(path: Path) -> Path | None:
    """Return the value of ``--dir`` for a suggested command, or None for the default directory."""
    return None if path.absolute() == Path(DIRECTORY).absolute() else path
