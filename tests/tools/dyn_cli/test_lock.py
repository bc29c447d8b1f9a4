"""`lock`: a command gets the signals and the token, gives its status, and ends with the lock."""

from __future__ import annotations

import os
import signal
import time
from contextlib import nullcontext
from unittest.mock import MagicMock

import pytest

from dyn_cli.failures import Refused
from dyn_cli.lock import LockedProgram
from dyn_cli.main import run
from dynamo_py.client.locks import DRIFT, POLL_S_MAX
from dynamo_py.errors import LockLost


class FakeLease:
    """A lease that can be renewed ``renewals`` times."""

    token = 7

    def __init__(self, *, ttl_s: float, renewals: int = 1_000_000) -> None:
        self._ttl_s = ttl_s
        self._ends_s = time.monotonic() + ttl_s
        self.renewals = renewals

    @property
    def left(self) -> float:
        return max(0.0, self._ends_s - time.monotonic())

    def renew(self, *, timeout: float) -> None:
        if not self.renewals:
            raise LockLost("taken")
        self.renewals -= 1
        self._ends_s = time.monotonic() + self._ttl_s


def status_of(*program: str, ttl_s: float = 1000.0, renewals: int = 1) -> int:
    return LockedProgram(program, FakeLease(ttl_s=ttl_s, renewals=renewals), ttl_s=ttl_s).run()


def test_by_default_it_waits_long_enough_to_take_over_from_a_dead_holder(monkeypatch):
    store = MagicMock()
    store.lock.return_value = nullcontext(FakeLease(ttl_s=600))
    monkeypatch.setattr("dynamo_py.sync.connect", lambda *nodes: nullcontext(store))
    assert run(["lock", "nightly", "--ttl", "600", "--", "true"]) == 0
    assert store.lock.call_args.kwargs["wait"] > 600 * (1 + DRIFT) + POLL_S_MAX


def test_a_command_gets_the_token_and_gives_its_status():
    assert status_of("sh", "-c", "exit $DYN_LOCK_TOKEN") == 7
    assert status_of("sh", "-c", "kill -9 $$") == 128 + 9


def test_a_program_that_cannot_run_has_the_status_of_a_shell(tmp_path, capsys):
    assert status_of(str(tmp_path / "missing")) == 127
    assert "missing: No such file or directory" in capsys.readouterr().err
    assert status_of(str(tmp_path)) == 126


def test_signals_are_passed_on(monkeypatch):
    """The command sends one to its parent, and waits for it to come back."""
    # Where the tests run in the background of a shell script, it has SIGINT ignored.
    monkeypatch.setattr(signal, "getsignal", lambda number: signal.SIG_DFL)
    for name, number in {"TERM": 15, "INT": 2, "USR1": 10}.items():
        script = f"trap 'exit {number}' {name}; kill -{name} $PPID; while :; do sleep 0.01; done"
        assert status_of("sh", "-c", script) == number


def test_the_lock_is_renewed_while_the_command_runs(tmp_path):
    lease = FakeLease(ttl_s=0.3)
    before = lease.renewals
    file = tmp_path / "go on"
    program = LockedProgram(
        ["sh", "-c", f"until [ -e '{file}' ]; do sleep 0.01; done"], lease, ttl_s=0.3
    )
    renew = lease.renew

    def renew_and_end(*, timeout: float) -> None:
        renew(timeout=timeout)
        if before - lease.renewals == 5:
            file.touch()

    lease.renew = renew_and_end
    assert program.run() == 0


@pytest.mark.parametrize("script", ["sleep 1000 | sleep 1000", "trap '' TERM; sleep 1000"])
def test_a_command_ends_with_all_that_it_started_once_the_lock_is_lost(
    script, monkeypatch, tmp_path
):
    monkeypatch.setattr("dyn_cli.lock.GRACE_S", 0.05)
    pipe = tmp_path / "held open by each process"
    os.mkfifo(pipe)
    end = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    with pytest.raises(Refused, match="the lock was lost"):
        status_of("sh", "-c", f"exec 3> '{pipe}'; {script}", ttl_s=0.3)
    os.set_blocking(end, True)
    assert os.read(end, 1) == b"", "nobody holds it any more"
    os.close(end)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nightly"], "write dyn-cli lock [OPTIONS] NAME -- COMMAND..."),
        (["nightly", "ls", "--all"], "no option --all: those of the command go after --"),
        (["", "--", "ls"], "must not be empty"),
        (["nightly", "--ttl", "0.5", "--", "ls"], "at least 1 s"),
    ],
)
def test_a_wrong_command_line_is_refused_before_a_node_is_asked(arguments, message, capsys):
    assert run(["lock", *arguments]) == 2
    assert message in capsys.readouterr().err
