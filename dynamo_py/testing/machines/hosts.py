"""One host of a simulated cluster: a disk, clocks, and the process of one node.

Each host has its own name in the network, even if several nodes are configured to share a machine.

The process runs the production node. After a crash, nothing that the process still does, for
example in a ``finally`` block, reaches the disk or the network. If a process exits by itself, for
example because it cannot read its disk, the host restarts it a second later, like a service
manager.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
import trio

from dynamo_py.cluster.maps.regions import DEFAULT_NAME
from dynamo_py.config import NodeConfig
from dynamo_py.errors import DynamoError, NodeRemoved
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.machine_usage import MachineUsage
from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.storage.engine import Address
from dynamo_py.storage.node_storage import NodeStorage, open_storage
from dynamo_py.testing.machines.clocks import SimulatedClock
from dynamo_py.testing.machines.disk import Disk, DiskFiles, DiskSnapshot, RowFile
from dynamo_py.testing.machines.network import Network
from dynamo_py.testing.machines.older_release import OlderNode, engine_at
from dynamo_py.testing.machines.pages import PagedEngine
from dynamo_py.testing.machines.processor import Processor
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.machines.reads import SimulatedReads
from dynamo_py.testing.machines.trace_hash import TraceHash
from dynamo_py.testing.machines.virtual_time import Scheduler
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_FORMER_LOGS, LEVEL_WITH_SCRUBS

COMMIT_S = 0.0005
"""The mean duration of a commit."""
RESTART_DELAY_S = 1.0
COPIES_MAX = 4
"""Maximum number of disk snapshots that a host keeps. The oldest is dropped first."""
PROGRESS_MAX = 512
"""Maximum number of entries in `Host.progress`."""


@dataclass(frozen=True, slots=True)
class World:
    """The objects that all hosts of a simulation share."""

    scheduler: Scheduler
    streams: Streams
    trace: TraceHash
    network: Network
    on_disk_change: Callable[[Host], None]
    """Called after a sync has changed a host's disk, and whenever the host's process starts."""


@dataclass(slots=True)
class DiskCopy:
    """A snapshot of a disk, taken at the virtual time ``taken_s``."""

    taken_s: float
    snapshot: DiskSnapshot
    node: bytes | None
    """The ID of the node that was running when the snapshot was taken."""
    is_alone: bool = False
    """Whether that node's cluster had never had a second member."""
    outdated_s: float = math.inf
    """The time of the disk's first change after the snapshot."""


class _DiskProgress(NamedTuple):
    """The number of batches that a disk had synced at the virtual time ``at_s``."""

    at_s: float
    sequence: int


class Host:
    """The simulated machine of one node, with its disk, clocks and CPU.

    `start` starts the node's process and `crash` ends it. The process runs only while a task is
    executing `run`.
    """

    def __init__(self, config: NodeConfig, world: World, *, machine: str = "") -> None:
        """``machine`` is the host's name in the network. It defaults to the node's name."""
        self.name = config.name
        self.machine = machine or config.name
        self.config = config
        self.processor = Processor()
        self.processor.on_busy = lambda: world.scheduler.share(self.name, self.processor)
        self.clock = SimulatedClock(self.processor.now)
        self.database = Path(config.data_dir) / DATABASE_FILE
        """The path of the node's row file on `disk`."""
        self.disk = Disk(
            world.streams.named(f"disk {config.name}"),
            world.trace,
            name=config.name,
            on_change=self._on_disk_change,
        )
        self.disk_delays_s: list[float] = []
        """Extra delays. Their sum is added to the duration of each commit."""
        self.read_delays_s: list[float] = []
        """If there are any, reads miss the cache, and take their sum on average."""
        self.node: Node | None = None
        """The running node, or None while it is down or still starting."""
        self.exit_error: DynamoError | None = None
        """The error with which the last process exited by itself.

        Reset to None once a node runs.
        """
        self.copies: deque[DiskCopy] = deque(maxlen=COPIES_MAX)
        """Snapshots of the disk, oldest first."""
        self.progress: deque[_DiskProgress] = deque(maxlen=PROGRESS_MAX)
        """The disk's recent history, oldest first."""
        self.level = LEVEL
        """The protocol level of the release to run. A change takes effect at the next start."""
        self.first_node: Callable[[NodeConfig, Environment, NodeStorage], Node] = Node
        """Constructs the node of the first process."""
        self.has_pages = False
        """Whether the node's engine simulates damaged pages and scrubs, from its next start."""
        self.real_directory: Path | None = None
        """A real data directory to use instead of `disk`. A crash then loses no writes."""
        self.boots = 0
        """The number of processes that have been started."""
        self.older_boots = 0
        """The number of these processes that ran a release before 0.5, which may lose logs."""
        self.booted_s = 0.0
        """The virtual time at which the latest process started or, with regions, joined."""
        self.is_retired = False
        """Whether the node has left the cluster or was removed.

        A retired host never starts again.
        """
        self.is_declared_dead = False
        """Whether an operator is removing or replacing the node, so its disk counts as lost."""
        self._storage: NodeStorage | None = None
        self._world = world
        self._latency = world.streams.named(f"commits {config.name}")
        self._is_wanted = False
        """Whether a process should be running. `start` sets this, and `crash` clears it."""
        self._changed = trio.Event()
        self._process = trio.CancelScope()
        self._serving = trio.CancelScope()

    # --- faults -------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the node's process, unless it is already running or the host is retired."""
        self._is_wanted = not self.is_retired
        self._wake_run()

    def crash(self, *, lose: Literal["all", "some"] = "some", silently: bool = False) -> None:
        """Kill the process immediately, and lose all or some of its unsynced writes.

        With ``silently``, the machine loses power: its connections are not reset, and it stops
        responding. This has no effect if the host has already crashed.
        """
        if not self._is_wanted:
            return
        self._is_wanted = False
        self.node = None
        self._world.network.cut_off(self.machine, silently=silently)
        self.disk.crash(lose=lose)
        self.processor.is_halted = True
        self._world.scheduler.resume(self.name)  # A paused process could not exit.
        self._process.cancel()
        self._wake_run()

    def restart_gracefully(self) -> None:
        """Let a running node shut down as after SIGTERM, and start it again a second later."""
        self._serving.cancel()

    def pause(self) -> None:
        """Freeze the process, as SIGSTOP does. Its connections stay open."""
        self._world.scheduler.pause(self.name)

    def resume(self) -> None:
        """Let a paused process continue, as SIGCONT does."""
        self._world.scheduler.resume(self.name)

    @property
    def region(self) -> str:
        """The name of the node's region."""
        return self.config.region or DEFAULT_NAME

    @property
    def cluster_id(self) -> bytes | None:
        """The cluster that the latest process has founded or joined, even if it has exited."""
        return None if self._storage is None else self._storage.cluster_id

    @property
    def has_lost(self) -> bool:
        """Whether this host has lost synced data, or its whole disk counts as lost."""
        return self.is_declared_dead or self.disk.losses > 0

    @property
    def server(self) -> str:
        """The name of the machine that the node is configured to be on, and may share with others.

        In contrast, `machine` is the host's own name in the network.
        """
        return self.config.machine or self.config.name

    def shares_machine(self, other: Host) -> bool:
        """Return whether the nodes of both hosts are configured to be on the same machine."""
        return self.server == other.server

    @property
    def is_member(self) -> bool:
        """Whether the node is running and belongs to the same cluster as the other hosts."""
        # The simulation gives each node the others as seeds, so a node without seeds has founded a
        # cluster of its own.
        return self.node is not None and self.node.has_cluster and bool(self.config.seeds)

    @property
    def is_paused(self) -> bool:
        """Whether the process is paused."""
        return self._world.scheduler.is_paused(self.name)

    @property
    def is_running(self) -> bool:
        """Whether the host has a process, or is about to start one."""
        return self._is_wanted

    def is_running_since(self, boot: int) -> bool:
        """Return whether the process with the boot number ``boot`` is still running.

        Faults of a process use this check, because a crash ends them.
        """
        return self._is_wanted and self.boots == boot

    def copy_disk(self) -> None:
        """Take a snapshot of the disk, which `roll_back` can restore later."""
        snapshot = self.disk.snapshot()
        self.copies.append(DiskCopy(trio.current_time(), snapshot, self._node_id, self._is_alone))

    def copy_outdated_since(self, moment_s: float) -> DiskCopy | None:
        """Return the latest snapshot after which the disk had changed by ``moment_s``, or None.

        Restoring it loses a write that is old enough for other nodes to have heard of it. The
        result is None if the process started after ``moment_s``, because they have not heard of the
        last writes of an earlier process. Snapshots of a former node are skipped, because a machine
        that rejoins gets a new node ID. So are a founder's snapshots from before the first join,
        because a member would stop it for good.
        """
        node = self._node_id
        if node is None or self.booted_s > moment_s:
            return None
        outdated = (
            copy
            for copy in reversed(self.copies)
            if copy.outdated_s <= moment_s and (copy.node, copy.is_alone) == (node, self._is_alone)
        )
        return next(outdated, None)

    @property
    def _node_id(self) -> bytes | None:
        return None if self.node is None else self.node.view.me

    @property
    def _is_alone(self) -> bool:
        return self.node is not None and len(self.node.view.members.entries) == 1

    def roll_back(self, copy: DiskCopy) -> None:
        """Restore a snapshot of the disk. No process may be running."""
        self.disk.roll_back(copy.snapshot)
        while self.copies[-1] is not copy:
            self.copies.pop()  # Later snapshots are no longer part of this disk's history.

    def retire(self) -> None:
        """End the process permanently."""
        self.crash()
        self.is_retired = True
        self._wake_run()

    @property
    def client_port(self) -> int:
        """The port on which the node listens for clients."""
        return int((self.config.listen or "").rpartition(":")[2])

    def move(self, machine: str, port: int) -> None:
        """Change the node's addresses, with effect from its next start.

        The node will listen on ``machine``, at ``port`` for clients and at ``port + 1`` for peers.
        """
        self.machine = machine
        self.config = msgspec.structs.replace(
            self.config, listen=f"{machine}:{port}", peer_listen=f"{machine}:{port + 1}"
        )

    @property
    def rows(self) -> RowFile:
        """The node's row file on the disk."""
        return self.disk.rows(self.database)

    def _on_disk_change(self) -> None:
        """Record the disk's progress, mark all snapshots as outdated, and notify the monitors."""
        sequence = self.rows.synced_sequence
        while self.progress and self.progress[-1].sequence > sequence:
            self.progress.pop()  # The store was wiped or rolled back, and continues from here.
        if not self.progress or self.progress[-1].sequence != sequence:
            self.progress.append(_DiskProgress(trio.current_time(), sequence))
        for copy in self.copies:
            copy.outdated_s = min(copy.outdated_s, trio.current_time())
        self._world.on_disk_change(self)

    def corrupt_a_row(self, generator: random.Random) -> Address | None:
        """Corrupt a random row on the disk. Return its address, or None if there are no rows."""
        addresses = sorted(self.rows.current())
        if not addresses:
            return None
        address = generator.choice(addresses)
        self.disk.corrupt_row(self.database, address)
        return address

    def lose_a_batch(self, generator: random.Random, *, before_s: float) -> int | None:
        """Destroy a random batch of the commit log that was on disk at ``before_s``, other than the
        last batch. No process may be running.

        Returns the batch's number, or None if no such batch holds a record that is still needed.
        Also returns None if the latest process started after ``before_s``, because other nodes have
        not heard about the writes that an earlier process made just before it ended.
        """
        if self.booted_s > before_s:
            return None
        last_old_enough = max(
            (number for at_s, number in self.progress if at_s <= before_s), default=0
        )
        last = self.rows.synced_sequence
        candidates = [n for n in self.rows.needed() if n <= last_old_enough and n < last]
        if not candidates:
            return None
        number = generator.choice(candidates)
        self.disk.damaged(self.database, "lose batch", number).lose(number)
        return number

    def damage_store(self) -> None:
        """Make the node's store unreadable. No process may be running."""
        self.disk.damaged(self.database, "damage").damage()

    # --- the process --------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the node's successive processes, until the host is retired or the task is cancelled.

        If the node fails because of a bug, this raises the node's exception.
        """
        while not self.is_retired:
            while not self._is_wanted:
                await self._changed.wait()
            self._process = trio.CancelScope()
            with self._world.scheduler.belonging_to(self.name):
                # Use a separate task, because the current task does not belong to the host and is
                # never paused.
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._boot, nursery)
            if not self._process.cancel_called:
                # The process exited without a crash, so wait as a service manager would.
                await trio.sleep(RESTART_DELAY_S)

    async def _boot(self, nursery: trio.Nursery) -> None:
        """Run one process from start to exit.

        `crash` cancels the scope ``_process``, and `restart_gracefully` cancels ``_serving``. A
        node that has left the cluster or was removed retires the host.
        """
        if self._process.cancel_called:
            return  # The process crashed before its first step.
        self.boots += 1
        self.processor.is_halted = False
        if self.level < LEVEL_WITH_FORMER_LOGS:
            self.older_boots += 1
        self.booted_s = trio.current_time()
        environment = self._new_environment(nursery)
        node_type = self._node_type()
        files = self.disk.boot()
        self._world.on_disk_change(self)
        try:
            with (
                self._process,
                self._open_storage(environment, files) as storage,
                ExitStack() as end,
            ):
                # Clear `node` before the storage closes. Closing may set a damaged store aside, and
                # that disk change calls the monitors, which must see the node as down.
                end.callback(setattr, self, "node", None)
                self._storage = storage
                starting = node_type(self.config, environment, storage)
                starting.unexpected_errors.are_fatal = True  # A bug must fail the run.
                async with starting.running() as node:
                    # The host may have crashed during the last step of the node's startup.
                    await trio.lowlevel.checkpoint_if_cancelled()
                    self.node, self.exit_error = node, None
                    if node.view.remote:
                        # With regions, starting can take seconds during a cut. The node reports no
                        # progress meanwhile, so its start counts only from now.
                        self.booted_s = trio.current_time()
                    with trio.CancelScope() as self._serving:
                        await node.wait_finished()
            was_stopped = self._serving.cancelled_caught or self._process.cancel_called
            if not was_stopped:  # The node has left the cluster.
                self._retire()
        except NodeRemoved as error:
            if not self._process.cancel_called:
                self._record_exit(error)
                self._retire()
        except DynamoError as error:
            # Ignore an error during a crash, because the crash caused it.
            if not self._process.cancel_called:
                self._record_exit(error)
        except ExceptionGroup as group:
            # A crash during the node's own exit leaves the exit's error in a group.
            if group.split(DynamoError)[1] or not self._process.cancel_called:
                raise
        finally:
            files.close()

    def _new_environment(self, nursery: trio.Nursery) -> Environment:
        """Boot the machine in the network, and return the environment of its new process."""
        generator = self._world.streams.named(f"node {self.name}, boot {self.boots}")
        transport = self._world.network.transport(self.machine, self.processor)
        reads = self._world.streams.named(f"reads {self.name}, boot {self.boots}")
        return Environment(
            self.clock,
            generator,
            transport,
            self._offload,
            phases=transport.phases,
            look_up=self._world.network.look_up,
            disk_reads=partial(SimulatedReads, self.read_delays_s, reads, nursery),
            # No open file descriptors, and no limit on them.
            file_usage=lambda: (0, 0),
            machine_usage=MachineUsage,
        )

    def _node_type(self) -> Callable[[NodeConfig, Environment, NodeStorage], Node]:
        """Return the constructor of the current process's node."""
        if self.level != LEVEL:
            return partial(OlderNode, level=self.level)
        return self.first_node if self.boots == 1 else Node

    @property
    def is_paged(self) -> bool:
        """Whether faults can damage the store's pages. Only a release with scrubs repairs them."""
        return self.has_pages and self.level >= LEVEL_WITH_SCRUBS

    def _open_storage(
        self, environment: Environment, files: DiskFiles
    ) -> AbstractContextManager[NodeStorage]:
        """Return a context manager that opens the node's storage with the engine of its release."""
        if self.real_directory is not None:
            config = msgspec.structs.replace(self.config, data_dir=str(self.real_directory))
            return open_storage(config, environment)
        engine = partial(PagedEngine if self.is_paged else engine_at(self.level), files)
        return open_storage(self.config, environment, files=files, open_engine=engine)

    def _record_exit(self, error: DynamoError) -> None:
        """Record that the process exited by itself, and close its connections."""
        self.node, self.exit_error = None, error
        self._world.trace.note("exit", self.name, error.message)
        self._world.network.cut_off(self.machine, silently=False)

    def _retire(self) -> None:
        self.is_retired = True
        self._is_wanted = False
        self.node = None
        self._world.trace.note("retired", self.name)
        self._world.network.cut_off(self.machine, silently=False)

    async def _offload[T](self, work: Callable[[], T]) -> T:
        """Run disk ``work`` at a random point within a simulated commit's duration, so that a crash
        can come before or after it."""
        takes_s = self._latency.expovariate(1 / COMMIT_S) + sum(self.disk_delays_s)
        starts_s = takes_s * self._latency.random()
        # Like work in a real thread, a commit cannot be cancelled once it was handed over.
        with trio.CancelScope(shield=True):
            await trio.sleep(starts_s)
            result = work()
            await trio.sleep(takes_s - starts_s)
        return result

    def _wake_run(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
