"""The soak test's faults: restarts, replaced nodes and a full disk."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from dyn_cli.cluster.waiting import CONVERGED, TRANSFERS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.processes import ProcessState, wait_state
from dyn_cli.dev.temporary import wait_until
from dyn_cli.framework.failures import Failed, TimedOut
from dynamo_py.client.bucket import Store
from dynamo_py.errors import DynamoError, WrongState
from studies.objectives import print_progress

RESTART_S = 150.0
RESTARTS_PER_MEMBER = 3
"""Number of restarts after which a node is replaced by a new member."""
STARTUP_SIGNAL_S = 1.5
"""Maximum delay between restarting a node and killing or stopping it again during its startup."""
DOWNTIME_S = 10.0
SETTLED_S = 300.0
POLL_S = 3.0
SMALL_DISK_MIB = 1536
FILLER = "another-program"


class Turnover:
    """Restarts the cluster's newest node, and regularly replaces it with a new member."""

    def __init__(self, cluster: DevCluster, store: Store) -> None:
        self._cluster = cluster
        self._store = store
        self._moments = random.Random(1)
        self.replacing = trio.Lock()
        """Hold this lock to postpone replacements."""
        self.restarts = 0
        self.replacements = 0

    async def run(self, until_s: float) -> None:
        """Disturb the node until the trio time ``until_s``, and leave it running."""
        while trio.current_time() + RESTART_S < until_s:
            await trio.sleep(RESTART_S - DOWNTIME_S)
            if self.restarts < (self.replacements + 1) * RESTARTS_PER_MEMBER:
                await self._restart(is_kill=self.restarts % 2 == 0)
                self.restarts += 1
            else:
                async with self.replacing:
                    await self._replace(is_dead=self.replacements % 2 == 0)
                self.replacements += 1

    async def _restart(self, *, is_kill: bool) -> None:
        """End the node up to four times, the later times during its startup, and start it."""
        cluster, number = self._cluster, self._cluster.nodes[-1].number
        for _ in range(self._moments.randint(1, 4)):
            if cluster.state(number) is ProcessState.STOPPED:
                cluster.launch(number)
                await trio.sleep(self._moments.uniform(0, STARTUP_SIGNAL_S))
            if not is_kill:
                try:
                    await cluster.stop(number)
                except TimedOut as error:
                    print_progress(error.message)
            # This also kills a node that did not stop in time.
            if cluster.state(number) is not ProcessState.STOPPED:
                await cluster.kill(number)
        await trio.sleep(DOWNTIME_S)
        cluster.launch(number)

    async def _replace(self, *, is_dead: bool) -> None:
        """Replace the node by a member with a new name and address, after killing it or not."""
        cluster, admin, old = self._cluster, self._store.admin, self._cluster.nodes[-1]

        async def is_down() -> bool:
            with suppress(DynamoError):
                members = (await admin.status()).nodes
                return any(each.name == old.name and each.state == "down" for each in members)
            return False

        await self._wait_settled()
        new = await cluster.add(is_staged=is_dead)
        if is_dead:
            await cluster.kill(old.number)
            await wait_until(is_down, f"{old.name} is up", within_s=SETTLED_S, poll_s=POLL_S)
            await _once_allowed(partial(admin.replace, old.name, new.name, timeout=SETTLED_S))
        else:
            await self._wait_settled()
            await _once_allowed(partial(admin.leave, old.name, timeout=SETTLED_S))
        await self._wait_settled()
        assert old.process is not None
        if not await wait_state(old.process, ProcessState.STOPPED, timeout_s=SETTLED_S):
            raise Failed(f"{old.name} has not exited")
        shutil.rmtree(cluster.directory.data_of(old))
        print_progress(f"{new.name} has replaced {old.name}")

    async def _wait_settled(self) -> None:
        await self._cluster.wait_for(CONVERGED, TRANSFERS, within_s=SETTLED_S, poll_s=POLL_S)


async def _once_allowed(change: Callable[[], Awaitable[object]]) -> None:
    """Make a change of members, which the cluster refuses while a node is too busy to answer."""

    async def is_accepted() -> bool:
        try:
            await change()
        except WrongState as error:
            print_progress(error.message)
            return False
        return True

    await wait_until(is_accepted, "the change is refused", within_s=SETTLED_S, poll_s=POLL_S)


@asynccontextmanager
async def small_disk(directory: Path) -> AsyncIterator[None]:
    """Mount a tmpfs at ``directory`` for the duration of the block."""
    command = ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_MIB}m", "tmpfs", str(directory)]
    done = await trio.run_process(command, check=False, capture_stderr=True)
    if done.returncode:
        raise Failed(f"no small disk (run this as root): {done.stderr.decode()}")
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            # Unmount lazily, because a node that was just killed may still have files open.
            await trio.run_process(["umount", "--lazy", str(directory)])


async def fill_up(directory: Path, seconds: float) -> None:
    """Keep the disk of ``directory`` full for ``seconds``."""
    file = os.open(directory / FILLER, os.O_WRONLY | os.O_CREAT)
    try:
        started_s = trio.current_time()
        while trio.current_time() < started_s + seconds:
            disk = os.fstatvfs(file)
            if free_bytes := disk.f_bavail * disk.f_frsize:
                with suppress(OSError):  # Also take any space that the node has freed.
                    os.posix_fallocate(file, os.fstat(file).st_size, free_bytes)
            await trio.sleep(1)
    finally:
        os.close(file)
        (directory / FILLER).unlink()
