"""One host of a simulated cluster: a disk and clocks, and a node's process.

Each host has a name of its own in the network, also where several nodes share a machine.

The process runs the production node. From the moment of a crash nothing that it still does, for
example in a ``finally``, reaches the disk or the network. A process that ends by itself, because it
cannot read its disk say, is started again a second later, as a service manager does.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal, TypeVar

import msgspec
import trio

from dynamo_py.config import NodeConfig
from dynamo_py.errors import DynamoError, NodeRemoved
from dynamo_py.node.node import Node
from dynamo_py.runtime.environment import Environment
from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.storage.engine import Address
from dynamo_py.storage.node_storage import open_storage
from dynamo_py.testing.machines.clocks import SimulatedClock
from dynamo_py.testing.machines.disk import Disk, RowFile, Snapshot
from dynamo_py.testing.machines.engine import SimulatedEngine
from dynamo_py.testing.machines.network import Network
from dynamo_py.testing.machines.older_release import EngineWithoutBallots, OlderNode
from dynamo_py.testing.machines.processor import Processor
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.machines.trace_hash import TraceHash
from dynamo_py.testing.machines.virtual_time import Scheduler
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_STRONG

T = TypeVar("T")

COMMIT_S = 0.0005
"""The mean duration of a commit."""
RESTART_DELAY_S = 1.0
COPIES_MAX = 4
"""How many copies of a disk are kept: the latest."""
PROGRESS_MAX = 512
"""For how many changes of a disk it is known when they came."""


@dataclass(frozen=True, slots=True)
class World:
    """What the hosts of a simulation share."""

    scheduler: Scheduler
    streams: Streams
    trace: TraceHash
    network: Network
    on_disk_change: Callable[[Host], None]
    """Called after a sync has changed a host's disk, and at each start of its process."""


@dataclass(slots=True)
class DiskCopy:
    """A copy of a disk, taken at the virtual time ``taken_s``."""

    taken_s: float
    snapshot: Snapshot
    node: bytes | None
    """The id of the node that ran then."""
    outdated_s: float = math.inf
    """When the disk changed for the first time since."""


class Host:
    """A machine. `run` runs its process, from each `start` to the next `crash`."""

    def __init__(self, config: NodeConfig, world: World, *, machine: str = "") -> None:
        """``machine`` is the machine's name in the network, by default that of the node."""
        self.name = config.name
        self.machine = machine or config.name
        self.config = config
        self.processor = Processor()
        self.clock = SimulatedClock(self.processor.now)
        self.database = Path(config.data_dir) / DATABASE_FILE
        """Where the node's rows are on `disk`."""
        self.disk = Disk(
            world.streams.named(f"disk {config.name}"),
            world.trace,
            name=config.name,
            on_change=self._on_disk_change,
        )
        self.disk_delays_s: list[float] = []
        """Each commit takes longer by the sum of these."""
        self.node: Node | None = None
        """The running node; None until it has started."""
        self.exit_error: DynamoError | None = None
        """Why the last process ended by itself. None again once a node runs."""
        self.copies: deque[DiskCopy] = deque(maxlen=COPIES_MAX)
        """Copies of the disk, oldest first."""
        self.progress: deque[tuple[float, int]] = deque(maxlen=PROGRESS_MAX)
        """How many batches the disk had, and since when."""
        self.level = LEVEL
        """Its processes are of the release that had this level, from the next one on."""
        self.boots = 0
        """How many processes have been started."""
        self.booted_s = 0.0
        """When the last one was."""
        self.is_retired = False
        """Whether its node has left the cluster or was removed from it. It never starts again."""
        self.is_declared_dead = False
        """Whether an operator removes or replaces its node: its disk counts as lost."""
        self._world = world
        self._latency = world.streams.named(f"commits {config.name}")
        self._is_wanted = False
        self._changed = trio.Event()
        self._process = trio.CancelScope()

    # --- faults -------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the node's process, unless it runs or the host is retired."""
        self._is_wanted = not self.is_retired
        self._wake_run()

    def crash(self, *, lose: Literal["all", "some"] = "some", silently: bool = False) -> None:
        """Ends the process at once, and loses all or some of the writes that were not synced.

        With ``silently`` the machine loses power: its connections are not reset, and it answers
        nobody. Has no effect on a host that has crashed.
        """
        if not self._is_wanted:
            return
        self._is_wanted = False
        self.node = None
        self._world.network.cut_off(self.machine, silently=silently)
        self.disk.crash(lose=lose)
        self._world.scheduler.resume(self.name)  # A paused process could not end.
        self._process.cancel()
        self._wake_run()

    def pause(self) -> None:
        """Stops the process, as SIGSTOP does. Its connections stay open."""
        self._world.scheduler.pause(self.name)

    def resume(self) -> None:
        """Continues the process, as SIGCONT does."""
        self._world.scheduler.resume(self.name)

    @property
    def has_lost(self) -> bool:
        """Whether synced data of this host was lost, or its whole disk."""
        return self.is_declared_dead or self.disk.has_lost

    def shares_machine(self, other: Host) -> bool:
        """Whether the nodes of both hosts are configured to be on one machine."""
        ours, theirs = self.config, other.config
        return (ours.machine or ours.name) == (theirs.machine or theirs.name)

    @property
    def is_member(self) -> bool:
        """Whether its node runs, and is a member of the cluster that the other hosts have."""
        return self.node is not None and self.node.has_cluster and bool(self.config.seeds)

    @property
    def is_paused(self) -> bool:
        """Whether its process is paused."""
        return self._world.scheduler.is_paused(self.name)

    @property
    def is_running(self) -> bool:
        """Whether it has a process, or is about to start one."""
        return self._is_wanted

    def is_running_since(self, boot: int) -> bool:
        """Whether the process with this number runs. A crash ends the faults of a process."""
        return self._is_wanted and self.boots == boot

    def copy_disk(self) -> None:
        """Takes a copy of the disk, for `roll_back`."""
        self.copies.append(DiskCopy(trio.current_time(), self.disk.snapshot(), self._node_id))

    def copy_outdated_since(self, moment_s: float) -> DiskCopy | None:
        """The latest copy that was outdated at ``moment_s``, if there is one.

        Copies of a former node are left out: a machine that joins again gets another id. There is
        none if the process began after that, as for `lose_a_batch`.
        """
        node = self._node_id
        if node is None or self.booted_s > moment_s:
            return None
        outdated = (
            copy
            for copy in reversed(self.copies)
            if copy.outdated_s <= moment_s and copy.node == node
        )
        return next(outdated, None)

    @property
    def _node_id(self) -> bytes | None:
        return None if self.node is None else self.node.view.me

    def roll_back(self, copy: DiskCopy) -> None:
        """Restores a copy of the disk. No process may be running."""
        self.disk.roll_back(copy.snapshot)
        while self.copies[-1] is not copy:
            self.copies.pop()  # Later copies are not part of this disk's history any more.

    def retire(self) -> None:
        """Ends the process for ever."""
        self.crash()
        self.is_retired = True
        self._wake_run()

    @property
    def client_port(self) -> int:
        """The port for clients."""
        return int((self.config.listen or "").rpartition(":")[2])

    def move(self, machine: str, port: int) -> None:
        """Gives the node other addresses, from its next start on: ``port`` and the one after it."""
        self.machine = machine
        self.config = msgspec.structs.replace(
            self.config, listen=f"{machine}:{port}", peer_listen=f"{machine}:{port + 1}"
        )

    @property
    def rows(self) -> RowFile:
        """The node's rows, as they are on the disk."""
        return self.disk.rows(self.database)

    def _on_disk_change(self) -> None:
        sequence = self.rows.synced_sequence
        while self.progress and self.progress[-1][1] > sequence:
            self.progress.pop()  # The store is a new or an older one, and goes on from here.
        if not self.progress or self.progress[-1][1] != sequence:
            self.progress.append((trio.current_time(), sequence))
        for copy in self.copies:
            copy.outdated_s = min(copy.outdated_s, trio.current_time())
        self._world.on_disk_change(self)

    def corrupt_a_row(self, generator: random.Random) -> Address | None:
        """Corrupts one row on the disk, and returns its address; None if there is no row."""
        addresses = sorted(self.rows.current())
        if not addresses:
            return None
        address = generator.choice(addresses)
        self.disk.corrupt_row(self.database, address)
        return address

    def lose_a_batch(self, generator: random.Random, *, before_s: float) -> int | None:
        """Damages a batch of the commit log that was on disk at ``before_s``, and not the last one.

        Returns its number; None if none is needed, or if the last process began after that: what an
        earlier one wrote just before its end, others have not heard of. No process may be running.
        """
        if self.booted_s > before_s:
            return None
        known = max((number for at_s, number in self.progress if at_s <= before_s), default=0)
        last = self.rows.synced_sequence
        needed = [n for n in self.rows.needed() if n <= known and n < last]
        if not needed:
            return None
        number = generator.choice(needed)
        self.disk.damaged(self.database, "lose batch", number).lose(number)
        return number

    def damage_store(self) -> None:
        """Makes the store unreadable. No process may be running."""
        self.disk.damaged(self.database, "damage").damage()

    # --- the process --------------------------------------------------------------------------

    async def run(self) -> None:
        """Runs the node's processes, one after the other, until the host is retired or cancelled.

        Raises the exception of a node that fails on a bug.
        """
        while not self.is_retired:
            while not self._is_wanted:
                await self._changed.wait()
            self._process = trio.CancelScope()
            with self._world.scheduler.belonging_to(self.name):
                # In a task of its own: this task does not belong to the host, and is never paused.
                async with trio.open_nursery() as nursery:  # noqa: ASYNC112
                    nursery.start_soon(self._boot)
            if not self._process.cancel_called:
                await trio.sleep(RESTART_DELAY_S)

    async def _boot(self) -> None:
        """Runs one process, from its start to its end."""
        if self._process.cancel_called:
            return  # It has crashed before its first step.
        self.boots += 1
        self.booted_s = trio.current_time()
        generator = self._world.streams.named(f"node {self.name}, boot {self.boots}")
        transport = self._world.network.transport(self.machine, self.processor)
        node_type = Node if self.level == LEVEL else partial(OlderNode, level=self.level)
        engine_type = SimulatedEngine if self.level >= LEVEL_WITH_STRONG else EngineWithoutBallots
        look_up = self._world.network.look_up
        environment = Environment(
            self.clock,
            generator,
            transport,
            self._offload,
            phases=transport.phases,
            look_up=look_up,
        )
        files = self.disk.boot()
        self._world.on_disk_change(self)
        try:
            with (
                self._process,
                open_storage(
                    self.config,
                    environment,
                    files=files,
                    open_engine=partial(engine_type, files),
                ) as storage,
            ):
                starting = node_type(self.config, environment, storage)
                starting.unexpected_errors.are_fatal = True  # So that the run fails.
                async with starting.running() as node:
                    # It may have crashed in the last step of its start.
                    await trio.lowlevel.checkpoint_if_cancelled()
                    self.node, self.exit_error = node, None
                    await node.removal.left.wait()
            if not self._process.cancel_called:
                self._retire()
        except NodeRemoved as error:
            if not self._process.cancel_called:
                self._note_exit(error)
                self._retire()
        except DynamoError as error:
            # An error during a crash is an effect of the crash.
            if not self._process.cancel_called:
                self._note_exit(error)
        finally:
            files.close()

    def _note_exit(self, error: DynamoError) -> None:
        """Records that the process has ended by itself, and closes its connections."""
        self.node, self.exit_error = None, error
        self._world.trace.note("exit", self.name, error.message)
        self._world.network.cut_off(self.machine, silently=False)

    def _retire(self) -> None:
        self.is_retired, self._is_wanted, self.node = True, False, None
        self._world.trace.note("retired", self.name)
        self._world.network.cut_off(self.machine, silently=False)

    async def _offload(self, work: Callable[[], T]) -> T:
        """Does the disk's work at some point of a commit's duration: a crash may precede it."""
        takes_s = self._latency.expovariate(1 / COMMIT_S) + sum(self.disk_delays_s)
        begins_s = takes_s * self._latency.random()
        with trio.CancelScope(shield=True):
            await trio.sleep(begins_s)
            result = work()
            await trio.sleep(takes_s - begins_s)
        return result

    def _wake_run(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
