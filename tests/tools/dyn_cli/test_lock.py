"""`lock`: a job gets its files, signals and terminal, and never outlasts its lease."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from dyn_cli.framework.failures import Refused
from dyn_cli.lock import guard
from dyn_cli.lock.job import LockedJob
from dyn_cli.lock.signals import held_signals
from dyn_cli.main import run
from dynamo_py import sync
from dynamo_py.client.locks import DRIFT, POLL_S_MAX
from dynamo_py.errors import LockLost, NodeUnavailable

PATIENCE_S = 30.0
# Workers that resist SIGTERM, in the job's group and in a session of their own.
STUBBORN = "trap '' TERM; (setsid sh -c 'echo $$ > worker; exec sleep 100' &); sleep 100"


class FakeLease:
    """A lease that is renewed for as long as ``is_renewed`` returns true."""

    token = 7

    def __init__(self, ttl_s: float, is_renewed: Callable[[], bool] = lambda: True) -> None:
        self.ttl_s = ttl_s
        self._is_renewed = is_renewed
        self._ends_s = time.monotonic() + ttl_s
        self.release = MagicMock()

    @property
    def left(self) -> float:
        if self._is_renewed():
            self._ends_s = time.monotonic() + self.ttl_s
        return max(0.0, self._ends_s - time.monotonic())


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def fake_store(monkeypatch) -> MagicMock:
    store = MagicMock()
    store.lock.return_value = nullcontext(FakeLease(600))
    monkeypatch.setattr("dynamo_py.sync.connect", lambda *nodes: nullcontext(store))
    return store


def status_of(*program: str, lease: FakeLease | None = None) -> int:
    lease = lease or FakeLease(1000)
    with held_signals() as signals:
        return LockedJob(program, lease, ttl_s=lease.ttl_s, signals=signals).run()


def wait_until(is_so: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + PATIENCE_S
    while not is_so():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def is_written(name: str) -> bool:
    return Path(name).exists() and Path(name).read_text().endswith("\n")


def pid_in(name: str) -> int:
    wait_until(lambda: is_written(name))
    return int(Path(name).read_text())


def state_of(pid: int) -> str:
    """The state as ps(1) shows it, or "" if the process has ended."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0].strip("ZX")
    return ""


# --- in this process, with a fake lease -----------------------------------------------------------


def test_by_default_it_waits_long_enough_to_take_over_from_a_dead_holder(fake_store):
    assert run(["lock", "nightly", "--ttl", "600", "--", "true"]) == 0
    assert fake_store.lock.call_args.kwargs["wait"] > 600 * (1 + DRIFT) + POLL_S_MAX


@pytest.mark.parametrize("error", [NodeUnavailable("no node answered"), LockLost("taken")])
def test_a_failed_release_does_not_replace_the_exit_status(fake_store, error, capsys):
    fake_store.lock.return_value.enter_result.release.side_effect = error
    assert run(["lock", "nightly", "--", "sh", "-c", "exit 42"]) == 42
    assert "the lock was" in capsys.readouterr().err


def test_a_command_gets_the_token_and_gives_its_status():
    assert status_of("sh", "-c", "exit $DYN_LOCK_TOKEN") == 7
    assert status_of("sh", "-c", "kill -PIPE $$") == 128 + signal.SIGPIPE


def test_a_program_that_cannot_run_has_the_status_of_a_shell(tmp_path, capsys):
    assert status_of(str(tmp_path / "missing")) == 127
    assert "missing: No such file or directory" in capsys.readouterr().err
    assert status_of(str(tmp_path)) == 126


def test_a_script_without_an_interpreter_line_runs_in_the_shell():
    Path("script").write_text("exit $1")
    Path("script").chmod(0o700)
    assert status_of("./script", "9") == 9


def test_a_command_inherits_open_files():
    with open("output", "w") as file:
        os.set_inheritable(file.fileno(), True)
        assert status_of("sh", "-c", f"echo apples > /dev/fd/{file.fileno()}") == 0
    assert Path("output").read_text() == "apples\n"


@pytest.mark.parametrize("name", ["TERM", "USR1"])
def test_signals_are_passed_on(name):
    script = f"trap 'exit 3' {name}; kill -{name} {os.getpid()}; while :; do sleep 0.01; done"
    assert status_of("sh", "-c", script) == 3


def test_a_job_runs_for_longer_than_its_ttl_while_the_lease_is_renewed():
    assert status_of("sleep", "1.1", lease=FakeLease(1)) == 0


def test_the_lock_is_held_until_background_processes_have_ended():
    assert status_of("sh", "-c", "(sleep 0.2; touch done) & exit 3") == 3
    assert Path("done").exists()


@pytest.mark.slow
def test_a_blocked_standard_error_does_not_end_the_job(monkeypatch):
    done = Path("done").absolute()  # The thread may outlive this test's working directory.
    monkeypatch.setattr("dyn_cli.lock.job.note", lambda text: wait_until(done.exists))
    script = f"(sleep {guard.LINGER_S + 1.3}; touch done) & exit 3"
    assert status_of("sh", "-c", script, lease=FakeLease(1)) == 3


def test_a_daemon_that_has_detached_does_not_keep_the_lock():
    daemon = "subprocess.Popen(['sleep', '100'], start_new_session=True)"
    script = f"import subprocess; print({daemon}.pid, file=open('daemon', 'w'))"
    assert status_of(sys.executable, "-IS", "-c", script) == 0
    pid = pid_in("daemon")
    assert state_of(pid)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def test_a_command_that_is_killed_takes_its_background_processes_along():
    assert status_of("sh", "-c", "sleep 100 & echo $! > worker; kill -KILL $$") == 128 + 9
    assert not state_of(pid_in("worker"))


def test_the_whole_job_is_killed_if_the_lease_is_not_renewed():
    with pytest.raises(Refused, match="the lock was lost"):
        status_of("sh", "-c", STUBBORN, lease=FakeLease(1, lambda: not is_written("worker")))
    assert not state_of(pid_in("worker"))


def test_no_job_starts_with_an_expired_lease():
    with pytest.raises(Refused, match="the lock was lost"):
        status_of("touch", "started", lease=FakeLease(0, lambda: False))
    assert not Path("started").exists()


def test_the_job_is_killed_if_its_guard_dies():
    with pytest.raises(Refused, match="guards the command has died"):
        status_of("sh", "-c", "setsid sleep 100 & echo $! > worker; kill -KILL $PPID; wait")
    assert not state_of(pid_in("worker"))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_ends_the_wait_for_the_lock_and_then_dyn_cli(fake_store, monkeypatch, number):
    monkeypatch.setattr("dyn_cli.lock.command.die_of", die_of := MagicMock())
    fake_store.lock.side_effect = lambda *_, **__: signal.raise_signal(number)
    handler = signal.signal(number, lambda *_: pytest.fail("the signal was not handled"))
    try:
        assert run(["lock", "nightly", "--", "true"]) == 128 + number
    finally:
        signal.signal(number, handler)
    die_of.assert_called_once_with(number)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nightly"], "write dyn-cli lock [OPTIONS] NAME -- COMMAND..."),
        (["nightly", "ls", "--all"], "no option --all: those of the command go after --"),
        (["", "--", "ls"], "NAME is empty"),
        (["nightly", "--ttl", "0.5", "--", "ls"], "at least 1 s"),
    ],
)
def test_a_wrong_command_line_is_refused_before_a_node_is_asked(arguments, message, capsys):
    assert run(["lock", *arguments]) == 2
    assert message in capsys.readouterr().err


# --- as a process, with a node --------------------------------------------------------------------


@pytest.fixture(scope="module")
def node(tmp_path_factory) -> Iterator[sync.EmbeddedNode]:
    directory = tmp_path_factory.mktemp("node") / "data"
    with sync.open_node(data_dir=directory, partitions=4, listen="127.0.0.1:0") as node:
        yield node


@pytest.fixture
def start(node, request) -> Iterator[Callable[..., subprocess.Popen]]:
    """``start(script, ttl_s)`` runs a script under the lock that has the test's name."""
    started = []

    def start(script: str, ttl_s: float, *, prefix=(), **options) -> subprocess.Popen:
        words = [*prefix, sys.executable, "-m", "dyn_cli", "lock", request.node.name]
        words += ["--node", node.addresses["client"], "--ttl", str(ttl_s), "--", "sh", "-c", script]
        started.append(subprocess.Popen(words, **{"stdin": subprocess.DEVNULL, **options}))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_the_job_ends_before_the_next_holder_starts_if_dyn_cli_is(number, start, node, request):
    process = start(STUBBORN, 2, process_group=0)
    worker = pid_in("worker")
    os.killpg(process.pid, number)
    with node.store.lock(request.node.name, wait=PATIENCE_S):
        assert not state_of(worker)
    process.send_signal(signal.SIGCONT)
    assert process.wait(PATIENCE_S) == (5 if number == signal.SIGSTOP else -number)


@pytest.mark.slow
def test_the_job_is_suspended_and_resumed_with_dyn_cli(start):
    process = start("echo $$ > job; read line; exit 3", 60, process_group=0, stdin=subprocess.PIPE)
    job = pid_in("job")
    process.send_signal(signal.SIGTSTP)
    wait_until(lambda: state_of(job) == state_of(process.pid) == "T")
    process.send_signal(signal.SIGCONT)
    process.communicate(b"\n", timeout=PATIENCE_S)
    assert process.returncode == 3


@pytest.mark.slow
def test_a_job_reads_its_terminal_and_ctrl_c_ends_it_as_a_whole(start, node, request):
    keyboard, terminal = pty.openpty()
    script = "exec < /dev/null; read word < /dev/tty; sleep 100 & echo $! > $word; exec sleep 100"
    prefix = ("env", "--default-signal=INT", "setsid", "--ctty")
    process = start(script, 60, prefix=prefix, stdin=terminal)
    os.write(keyboard, b"worker\n")
    worker = pid_in("worker")
    os.write(keyboard, b"\x03")
    assert process.wait(PATIENCE_S) == -signal.SIGINT
    assert not state_of(worker)
    assert not node.store.bucket("strong/locks").get(request.node.name)
    os.close(terminal)
    os.close(keyboard)


@pytest.mark.slow
def test_ctrl_z_and_ctrl_c_reach_a_command_in_a_process_group_of_its_own(start):
    keyboard, terminal = pty.openpty()
    # With job control, the shell makes dyn-cli a foreground job, and resumes it after a line.
    shell = ("bash", "-mc", '"$@"; read line; fg', "bash")
    prefix = ("env", "--default-signal=INT,TSTP", "setsid", "--ctty", *shell)
    script = "exec timeout 100 sh -c 'echo $$ > job; exec sleep 100'"
    process = start(script, 60, prefix=prefix, stdin=terminal, stderr=terminal)
    job = pid_in("job")
    os.write(keyboard, b"\x1a")
    wait_until(lambda: state_of(job) == "T")
    os.write(keyboard, b"\n")
    wait_until(lambda: state_of(job) != "T")
    os.write(keyboard, b"\x03")
    process.wait(PATIENCE_S)
    assert not state_of(job)
    os.close(terminal)
    os.close(keyboard)


@pytest.mark.slow
def test_a_job_keeps_the_locale_and_the_file_limit_of_its_caller(start):
    environment = {"PATH": os.environ["PATH"], "LANG": "C"}
    process = start('test -z "$LC_CTYPE"', 60, env=environment, prefix=("prlimit", "--nofile=50"))
    assert process.wait(PATIENCE_S) == 0
