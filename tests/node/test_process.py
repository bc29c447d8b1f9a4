"""A node's process: its signals, its scheduling, and that its lag is measured while it is idle."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Any, cast

import pytest
import trio

from dynamo_py.config import NodeConfig
from dynamo_py.node import process
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.storage.engine import DamagedStore


async def test_the_lag_of_an_idle_node_is_measured_once_a_second(autojump_clock, monkeypatch):
    timers = Timers(trio.current_time)
    began_s, noted_s = trio.current_time(), []

    def record(late_s: float, now_s: float) -> None:
        if late_s >= 0:  # Below 0 it was woken early, by a new timer.
            noted_s.append(now_s - began_s)

    monkeypatch.setattr(timers.lag, "record", record)
    with trio.move_on_after(3.5):
        process._sample_lag_periodically(timers)
        await timers.run()
    assert noted_s == pytest.approx([1.0, 2.0, 3.0], abs=0.05)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has these policies")
@pytest.mark.parametrize(
    ("before", "after"), [("SCHED_OTHER", "SCHED_BATCH"), ("SCHED_IDLE", "SCHED_IDLE")]
)
def test_batch_scheduling_replaces_the_default_policy_and_no_other(before, after):
    def policy() -> int:
        os.sched_setscheduler(0, getattr(os, before), os.sched_param(0))
        process._use_batch_scheduling()
        return os.sched_getscheduler(0)

    with ThreadPoolExecutor(1) as thread:  # A thread has a policy of its own.
        assert thread.submit(policy).result() == getattr(os, after)


@pytest.fixture
def signals(monkeypatch: pytest.MonkeyPatch) -> Iterator[process.StopSignals]:
    # Both are one for the whole process, and pytest's own.
    monkeypatch.setattr(process.faulthandler, "dump_traceback_later", lambda *_, **__: None)
    monkeypatch.setattr(process.faulthandler, "cancel_dump_traceback_later", lambda: None)
    # Whoever runs the tests may ignore it, as `nohup` does.
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        with process.StopSignals() as entered:
            yield entered
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
async def test_a_signal_ends_a_node_that_waits_for_its_seed(number, signals):
    class Waiting:
        @asynccontextmanager
        async def running(self) -> AsyncIterator[None]:
            signal.raise_signal(number)
            await trio.sleep_forever()
            yield

    with trio.fail_after(20):
        await process._run_until_signal(cast(Any, Waiting()), signals, None)


def test_a_node_that_stops_goes_on_stopping_at_further_signals_but_ctrl_c_ends_it(signals):
    stops: list[bool] = []
    signals.stop = lambda: stops.append(True)
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGHUP):
        signal.raise_signal(number)
    assert stops == [True]
    assert signal.getsignal(signal.SIGINT) is signal.SIG_DFL


@pytest.mark.slow
def test_a_process_starts_its_node_again_once_to_replace_its_store(signals, tmp_path, monkeypatch):
    nodes = []

    def meet_damage(main, node, signals, service):
        nodes.append(node)
        node._storage.keep_peers(["127.0.0.1:2", "127.0.0.1:3"])
        raise DamagedStore("a page is malformed")

    monkeypatch.setattr(process, "run_alone", meet_damage)
    monkeypatch.setattr(process, "collect_all", lambda: None)
    config = NodeConfig(name="n1", data_dir=str(tmp_path), peer_listen="127.0.0.1:1")
    with pytest.raises(DamagedStore, match="salvage"):
        process._run_with_restarts(config, process.real_environment(), signals, None)
    assert (len(nodes), len(list(tmp_path.glob("*.damaged-*Z")))) == (2, 1)


def test_a_node_under_nohup_outlives_its_terminal():
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with process.StopSignals():
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


def test_a_signal_ends_a_process_at_once_that_still_reads_its_store():
    script = """if True:
        import signal
        from dynamo_py.node.process import StopSignals
        with StopSignals():
            signal.raise_signal(signal.SIGTERM)
            print("goes on")
    """
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "")


@pytest.mark.slow
def test_a_node_that_does_not_stop_ends_even_if_nobody_reads_what_it_is_doing():
    script = """if True:
        import signal, time
        from dynamo_py.node import process
        process.STOP_S_MAX = 0.1
        with process.StopSignals() as signals:
            signals.stop = lambda: None
            signal.raise_signal(signal.SIGTERM)
            time.sleep(60)
    """
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, b".")
    os.set_blocking(writer, True)
    done = subprocess.run([sys.executable, "-c", script], stderr=writer)
    assert done.returncode == -signal.SIGALRM
    os.close(reader)
    os.close(writer)
