"""Starting, signalling and identifying real processes."""

from __future__ import annotations

import os
import signal
import sys

import pytest

from dyn_cli.dev import processes
from dyn_cli.dev.processes import ProcessState, send, spawn, state_of, terminate, wait_state
from dyn_cli.dev.state import ProcessEntry

WAIT_S = 20.0
SLEEP = [sys.executable, "-S", "-c", "import time; print('here', flush=True); time.sleep(600)"]


@pytest.fixture
def sleeper(tmp_path):
    process = spawn(SLEEP, log=tmp_path / "log")
    yield process
    send(process, signal.SIGKILL)


async def test_a_process_is_paused_continued_and_ended(sleeper):
    assert state_of(sleeper) is ProcessState.RUNNING
    send(sleeper, signal.SIGSTOP)
    assert await wait_state(sleeper, ProcessState.PAUSED, timeout_s=WAIT_S)
    send(sleeper, signal.SIGCONT)
    assert await wait_state(sleeper, ProcessState.RUNNING, timeout_s=WAIT_S)
    assert send(sleeper, signal.SIGKILL)
    assert await wait_state(sleeper, ProcessState.STOPPED, timeout_s=WAIT_S)
    assert not send(sleeper, signal.SIGKILL)


async def test_a_paused_process_can_be_terminated(sleeper):
    send(sleeper, signal.SIGSTOP)
    assert await wait_state(sleeper, ProcessState.PAUSED, timeout_s=WAIT_S)
    terminate(sleeper)
    assert await wait_state(sleeper, ProcessState.STOPPED, timeout_s=WAIT_S)


async def test_a_wait_ends_after_its_timeout(sleeper):
    assert not await wait_state(sleeper, ProcessState.STOPPED, timeout_s=0.05)


def test_a_process_with_the_same_pid_but_another_start_is_not_signalled():
    other = ProcessEntry(os.getpid(), "another boot:1")
    assert state_of(other) is ProcessState.STOPPED
    assert not send(other, signal.SIGKILL)


def test_a_process_that_was_never_started_is_stopped():
    assert state_of(None) is ProcessState.STOPPED
    assert state_of(ProcessEntry(0, "")) is ProcessState.STOPPED


async def test_output_is_appended_to_the_log(tmp_path):
    log = tmp_path / "log"
    log.write_text("before\n")
    log.chmod(0o644)  # As release 0.2 has made it.
    process = spawn([sys.executable, "-S", "-c", "print('after')"], log=log)
    assert await wait_state(process, ProcessState.STOPPED, timeout_s=WAIT_S)
    assert log.read_text() == "before\nafter\n"
    assert log.stat().st_mode & 0o777 == 0o600


async def test_a_process_runs_in_a_session_of_its_own(sleeper):
    assert os.getsid(sleeper.pid) == sleeper.pid


def test_without_proc_the_state_comes_from_ps(sleeper):
    state, started = processes._look_up_by_ps(sleeper.pid) or ("", "")
    assert state in ("S", "R")
    assert started
    assert processes._look_up_by_ps(2**22 + 1) is None


@pytest.mark.parametrize("error", [FileNotFoundError, PermissionError])
def test_ps_is_used_if_proc_is_visible_but_unreadable(sleeper, monkeypatch, error):
    def read_text(*arguments, **options):
        raise error

    monkeypatch.setattr(processes.Path, "read_text", read_text)
    _, started = processes._look_up_by_ps(sleeper.pid) or ("", "")
    assert state_of(ProcessEntry(sleeper.pid, started)) is ProcessState.RUNNING
