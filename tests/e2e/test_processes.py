"""`node run --processes 2`: real processes that are killed, and whose parent is killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest
import trio

import dynamo_py
from dyn_cli.bench.servers import used
from dynamo_py.config import NodeConfig
from dynamo_py.node.surplus_nodes import surplus_members
from ports import free_ports

pytestmark = pytest.mark.slow


class Command:
    """`dyn-cli node run --processes 2`, and its nodes."""

    def __init__(
        self,
        directory: Path,
        stderr: int | None = None,
        *,
        port: int = 0,
        options: Sequence[str] = ("--processes", "2"),
    ) -> None:
        self.port = port = port or free_ports(nodes=2)
        self.addresses = [f"127.0.0.1:{port}", f"127.0.0.1:{port + 10}"]
        self.log = directory / "log"
        arguments = [sys.executable, "-P", "-m", "dyn_cli", "node", "run", *options]
        arguments += ["--name", "n1", "--data", str(directory / "n1"), "--partitions", "16"]
        arguments += ["--listen", self.addresses[0], "--peer-listen", f"127.0.0.1:{port + 1}"]
        if stderr is None:
            with open(self.log, "w") as log:
                self.process = subprocess.Popen(arguments, stderr=log)
        else:
            self.process = subprocess.Popen(arguments, stderr=stderr)

    def nodes(self) -> list[int]:
        """The pids of the nodes, in the order of their starts."""
        pid = self.process.pid
        return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


@pytest.fixture
def command(tmp_path: Path) -> Iterator[Command]:
    started = Command(tmp_path)
    yield started
    started.process.kill()  # Its nodes end with it, as the test below shows.
    started.process.wait()


def syncing_threads(node: int) -> list[int]:
    """The kernel's own threads in a node's process."""
    tasks = Path(f"/proc/{node}/task").iterdir()
    return [int(each.name) for each in tasks if "iou-wrk" in (each / "comm").read_text()]


async def wait_until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)


async def wait_both_up(command: Command) -> None:
    with trio.fail_after(60):
        while True:
            try:
                async with dynamo_py.connect(*command.addresses) as store:
                    found = await store.admin.status()
                    if [node.state for node in found.nodes] == ["up", "up"] and found.converged:
                        return
            except dynamo_py.DynamoError:
                pass
            await trio.sleep(0.1)


async def test_a_killed_node_comes_back_and_no_node_outlives_the_command(command):
    await wait_both_up(command)
    first, second = command.nodes()
    os.kill(second, signal.SIGKILL)
    await wait_until(lambda: len(command.nodes()) == 2 and second not in command.nodes())
    await wait_both_up(command)
    nodes = command.nodes()
    assert first in nodes
    command.process.kill()
    await wait_until(lambda: not any(map(used, nodes)))
    assert command.log.read_text().count("node stopped") == 2


async def test_a_signal_stops_all_nodes_and_then_the_command(command):
    await wait_both_up(command)
    command.process.send_signal(signal.SIGINT)
    assert await trio.to_thread.run_sync(command.process.wait, 60) == 0
    lines = command.log.read_text().splitlines()
    for name in ("n1", "n1-2"):
        assert any(line.startswith(f"{name} | ") and "node stopped" in line for line in lines)


async def test_a_member_runs_without_the_setting_until_it_has_left(command, tmp_path):
    await wait_both_up(command)
    command.process.terminate()
    await trio.to_thread.run_sync(command.process.wait, 60)
    lowered = Command(tmp_path, port=command.port, options=())
    try:
        await wait_both_up(lowered)
        assert "dyn-cli cluster leave n1-2" in lowered.log.read_text()
        async with dynamo_py.connect(lowered.addresses[0]) as store:
            await store.admin.leave("n1-2", force=True)
        await wait_until(lambda: len(lowered.nodes()) == 1)
    finally:
        lowered.process.terminate()
        await trio.to_thread.run_sync(lowered.process.wait, 60)
    assert surplus_members(NodeConfig(name="n1", data_dir=str(tmp_path / "n1"))) == []


async def test_a_node_yields_to_other_programs_but_its_syncs_do_not_wait_for_a_core(command):
    await wait_both_up(command)
    node = command.nodes()[0]
    await wait_until(lambda: os.sched_getscheduler(node) == os.SCHED_BATCH)
    syncing = syncing_threads(node)
    if not syncing:
        pytest.skip("no io_uring here")
    assert set(map(os.sched_getscheduler, syncing)) == {os.SCHED_OTHER}


async def test_nodes_serve_and_stop_though_nobody_reads_their_log(tmp_path):
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, b".")
    os.set_blocking(writer, True)
    command = Command(tmp_path, writer)
    try:
        await wait_both_up(command)
        os.kill(command.nodes()[1], signal.SIGKILL)  # Its parent has something to say, too.
        await wait_until(lambda: len(command.nodes()) == 2)
        await wait_both_up(command)
        command.process.terminate()
        assert await trio.to_thread.run_sync(command.process.wait, 60) == 0
    finally:
        command.process.kill()
        command.process.wait()
        os.close(reader)
        os.close(writer)
