"""`python -m studies.inline_reads`: checks the gets of a shared directory under faults.

Four workers read all keys, in two threads each. Each key has one writer, which stores increasing
numbers. Meanwhile, the owner is killed, made to fork, or interrupted with Ctrl-C. Checkpoints run
much more often than usual, so that rows keep moving from the commit log to the tables.

The workers note in shared memory which numbers were acknowledged, and which were read. A get is
*stale* if it returns less than was acknowledged before it started, and it *goes backwards* if it
returns less than any process had read. The latter also exposes an uncommitted value that a kill
has lost. With ``--bug``, the study succeeds only if it finds that planted bug.
"""

from __future__ import annotations

import errno
import mmap
import multiprocessing
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.process import BaseProcess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NoReturn
from unittest.mock import patch

import click

from dynamo_py import sync
from dynamo_py.embedded.sharing.owner_file import read_owner
from dynamo_py.storage import checkpoints
from dynamo_py.storage.inline_reads import publisher, reader, table_file

WORKERS = 4
KEYS, HOT_KEYS = 20_000, 16
READS_PER_WRITE = 20
CHECKPOINT_S = 0.3
TIMEOUT_S = 30.0
SIGNALS = {"kills": signal.SIGKILL, "forks": signal.SIGUSR1, "interrupts": signal.SIGINT}
INTERRUPTS_PER_FAULT = 20

_read_tables: Callable[..., object] = table_file.TableFile.read
BUGS: dict[str, list[Any]] = {
    # A reader keeps the pages that it has cached before a checkpoint.
    "old-pages": [
        patch.object(table_file.TableFile, "read", lambda *given: _read_tables(*given[:-1], 1)),
    ],
    # A reader does not notice that the owner was killed.
    "dead-owner": [
        patch.object(reader, "get_errno", lambda: errno.EWOULDBLOCK),
        patch.object(reader, "_flock", lambda *given: -1),
        patch.object(publisher, "_retire", lambda path: path.unlink(missing_ok=True)),
    ],
}


class Board:
    """The numbers that all processes share. A lost update of a row only weakens a check."""

    ROWS = 6

    def __init__(self, home: Path) -> None:
        with (home / "board").open("a+b") as file:
            file.truncate(8 * KEYS * self.ROWS)
            words = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
        rows = [words[KEYS * row : KEYS * (row + 1)] for row in range(self.ROWS)]
        self.started, self.acknowledged, self.seen = rows[:3]
        """The latest numbers, by key."""
        self.reads, self.writes, self.ready_pids = rows[3:]
        """By worker."""
        self.faults = home / "faults"

    def fail(self, text: str) -> NoReturn:
        """Report a fault, and end this process."""
        with self.faults.open("a") as file:
            file.write(f"{text}\n")
        os._exit(1)


class Worker:
    """One process that reads and writes until it is killed."""

    def __init__(self, home: Path, number: int) -> None:
        self._board = Board(home)
        self._number = number
        self._bucket = sync.open_store(f"file:{home}/data").bucket("numbers", codec="json")
        self._is_interruptible = self._should_fork = False

    def run(self, study_pid: int) -> None:
        """Work for as long as the study's process exists."""
        signal.signal(signal.SIGINT, self._on_interrupt)
        signal.signal(signal.SIGUSR1, self._on_fork_request)
        threading.Thread(target=self._checked, args=(self._read_forever,), daemon=True).start()
        self._board.ready_pids[self._number] = os.getpid()
        while os.getppid() == study_pid:
            with suppress(KeyboardInterrupt):
                self._is_interruptible = True
                self._checked(self._step)
                self._is_interruptible = False
            if self._should_fork:
                self._fork()

    def _on_interrupt(self, *signal_and_frame: object) -> None:
        if self._is_interruptible:
            self._is_interruptible = False
            raise KeyboardInterrupt

    def _on_fork_request(self, *signal_and_frame: object) -> None:
        self._should_fork = True

    def _fork(self) -> None:
        self._should_fork = False
        if (child := os.fork()) == 0:
            signal.alarm(int(2 * TIMEOUT_S))
            self._checked(self._read_some)
            os._exit(0)
        if status := os.waitpid(child, 0)[1]:
            self._board.fail(f"a forked child has ended with the status {status}")

    def _checked(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception:
            self._board.fail(traceback.format_exc())

    def _step(self) -> None:
        board = self._board
        key = _random_key() // WORKERS * WORKERS + self._number
        board.started[key] = number = board.started[key] + 1
        # With this context, an interrupted put that arrives late cannot replace a later one.
        self._bucket.put(str(key), number, context=self._read(key), timeout=TIMEOUT_S)
        board.acknowledged[key] = number
        board.writes[self._number] += 1
        self._read_some()

    def _read_forever(self) -> None:
        while True:
            self._read_some()
            time.sleep(0.005)

    def _read_some(self) -> None:
        for _ in range(READS_PER_WRITE):
            self._read(_random_key())

    def _read(self, key: int) -> sync.Context:
        board = self._board
        acknowledged, seen = board.acknowledged[key], board.seen[key]
        found = self._bucket.get(str(key), timeout=TIMEOUT_S)
        number = max(found.values, default=0)
        if number < acknowledged:
            board.fail(f"wrong read: key {key} is stale: {number} after {acknowledged}")
        if number < seen:
            board.fail(f"wrong read: key {key} goes backwards: {number} after {seen}")
        if number > board.started[key]:
            board.fail(f"wrong read: key {key} has {number}, which was never written")
        if number > board.seen[key]:
            board.seen[key] = number
        board.reads[self._number] += 1
        return found.context


def _random_key() -> int:
    return random.randrange(random.choice((HOT_KEYS, KEYS)))


def _work(home: Path, number: int, bug: str | None, study_pid: int) -> None:
    checkpoints.CHECKPOINT_AFTER_S = CHECKPOINT_S
    for each in BUGS[bug] if bug else ():
        each.start()
    Worker(home, number).run(study_pid)


def run(
    home: Path, bug: str | None, *, seconds: float, rounds_min: int
) -> tuple[Counter[str], str]:
    """Run until a check fails, or the time and the rounds are over. Return counts and findings."""
    board, counts = Board(home), Counter[str]()

    def started(number: int) -> BaseProcess:
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=_work, args=(home, number, bug, os.getpid()))
        process.start()
        return process

    workers = [started(number) for number in range(WORKERS)]
    ends_s = time.monotonic() + seconds
    try:
        while _wait_for_writes(board):
            # Each round has every kind of fault. A forked child may briefly be the owner.
            name = min(SIGNALS, key=counts.__getitem__)
            if counts[name] >= rounds_min and time.monotonic() >= ends_s:
                break
            time.sleep(random.uniform(0, 1.5))
            pids, owner = [each.pid for each in workers], read_owner(home / "data").pid
            if owner in pids and owner in board.ready_pids[:WORKERS]:
                counts[name] += 1
                for _ in range(INTERRUPTS_PER_FAULT if name == "interrupts" else 1):
                    os.kill(owner, SIGNALS[name])
                    time.sleep(random.uniform(0, 0.01))
                if name == "kills":
                    workers[pids.index(owner)].join()
                    workers[pids.index(owner)] = started(pids.index(owner))
    finally:
        for worker in workers:
            worker.kill()
            worker.join()
    counts["interrupts"] *= INTERRUPTS_PER_FAULT
    counts.update(reads=sum(board.reads), writes=sum(board.writes))
    return counts, board.faults.read_text() if board.faults.exists() else ""


def _wait_for_writes(board: Board) -> bool:
    """Wait until every worker has written again. Return False after a fault."""
    before, ends_s = board.writes[:WORKERS].tolist(), time.monotonic() + 3 * TIMEOUT_S
    while not board.faults.exists():
        if all(now > then for now, then in zip(board.writes, before, strict=False)):
            return True
        if time.monotonic() > ends_s:
            board.faults.write_text("a worker hangs, or has crashed")
        time.sleep(0.02)
    return False


@click.command()
@click.option("--minutes", type=click.FloatRange(0), default=10.0, show_default=True)
@click.option("--bug", type=click.Choice(list(BUGS)), help="Plant this bug, and expect to find it.")
def main(minutes: float, bug: str | None) -> None:
    """Check that no get is stale or goes backwards while owners fail."""
    with TemporaryDirectory() as home:
        counts, faults = run(Path(home), bug, seconds=60 * minutes, rounds_min=1)
    click.echo(", ".join(f"{count:,} {name}" for name, count in counts.items()))
    click.echo(faults.strip() or "no fault")
    sys.exit("wrong read" not in faults if bug else bool(faults))


if __name__ == "__main__":
    main()
