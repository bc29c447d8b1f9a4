"""`python -m studies.inline_reads`: checks a shared directory while its owners fail.

Four workers read all keys, in two threads each. Each key has one writer, which stores increasing
numbers. Meanwhile, the owner is killed, made to fork, or interrupted with Ctrl-C. Checkpoints run
much more often than usual, so that rows keep moving from the commit log to the tables.

The workers note in shared memory which numbers were acknowledged, and which were read. A get is
*stale* if it returns less than was acknowledged before it started, and it *goes backwards* if it
returns less than any process had read. The latter also exposes an uncommitted value that a kill
has lost. With ``--bug``, the study succeeds only if it finds that planted bug.

With ``--add``, the workers add to one total instead, and use the sync, asyncio and trio clients in
turn. Only kills are injected. A killed worker may have had one addition in flight, which may or may
not count. To check more precisely than that, each worker also counts its additions in its own key.
The study fails if an addition is lost or doubled, a call fails, or a takeover is too slow.
"""

from __future__ import annotations

import asyncio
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
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import cycle, takewhile
from multiprocessing.process import BaseProcess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NoReturn
from unittest.mock import patch

import click
import trio

import dynamo_py
from dynamo_py import aio, sync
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

KINDS = {
    "counter": "counts",
    "strong-counter": "strong/counts",
    "update": "numbers",
    "strong-update": "strong/numbers",
}
"""The bucket for each way of adding."""
CLIENTS = ("sync", "asyncio", "trio")
TOTAL = "total"
TAKEOVER_S_MAX = 2.0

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

    ROWS = 7

    def __init__(self, home: Path) -> None:
        with (home / "board").open("a+b") as file:
            file.truncate(8 * KEYS * self.ROWS)
            words = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
        rows = [words[KEYS * row : KEYS * (row + 1)] for row in range(self.ROWS)]
        self.started, self.acknowledged, self.seen = rows[:3]
        """The latest numbers, by key."""
        self.reads, self.writes, self.ready_pids = rows[3:6]
        """By worker."""
        self.additions = rows[6]
        """By `Adder`. An adder that replaces a killed one has a new number."""
        self.faults = home / "faults"

    def findings(self) -> str:
        """Return the faults that were reported."""
        return self.faults.read_text() if self.faults.exists() else ""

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


def _spawn(target: Callable[..., None], *arguments: object) -> BaseProcess:
    process = multiprocessing.get_context("spawn").Process(target=target, args=arguments)
    process.start()
    return process


def run(
    home: Path, bug: str | None, *, seconds: float, rounds_min: int
) -> tuple[Counter[str], str]:
    """Run until a check fails, or the time and the rounds are over. Return counts and findings."""
    board, counts = Board(home), Counter[str]()

    def started(number: int) -> BaseProcess:
        return _spawn(_work, home, number, bug, os.getpid())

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
    return counts, board.findings()


def _wait_for_writes(board: Board) -> bool:
    """Wait until every worker has written again. Return False after a fault."""
    before = board.writes[:WORKERS].tolist()
    return _wait(
        board, lambda: all(now > then for now, then in zip(board.writes, before, strict=False))
    )


def _wait(board: Board, is_done: Callable[[], bool]) -> bool:
    """Wait until ``is_done`` returns True. Return False after a fault."""
    ends_s = time.monotonic() + 3 * TIMEOUT_S
    while not board.faults.exists():
        if is_done():
            return True
        if time.monotonic() > ends_s:
            board.faults.write_text("a worker hangs, or has crashed")
        time.sleep(0.02)
    return False


class Adder:
    """One process that adds to the total and to its own key in turn. Its number names that key."""

    def __init__(self, home: Path, kind: str, number: int, study_pid: int) -> None:
        self._home, self._kind, self._number, self._study_pid = home, kind, number, study_pid

    def run(self) -> None:
        """Add until the file ``stop`` exists, or the study's process has ended."""
        board, client = Board(self._home), CLIENTS[self._number % len(CLIENTS)]
        try:
            if client == "asyncio":
                asyncio.run(self._run_in_loop(board, aio.open_node))
            elif client == "trio":
                trio.run(self._run_in_loop, board, dynamo_py.open_node)
            else:
                with sync.open_node(self._home / "data", shared=True) as node:
                    for key in self._keys():
                        self._add(node.store, key)
                        board.additions[self._number] += 1
        except Exception:
            board.fail(traceback.format_exc())

    async def _run_in_loop(self, board: Board, open_node: Callable[..., Any]) -> None:
        async with open_node(self._home / "data", shared=True) as node:
            for key in self._keys():
                await self._add(node.store, key)
                board.additions[self._number] += 1

    def _keys(self) -> Iterator[str]:
        return takewhile(
            lambda _: os.getppid() == self._study_pid and not (self._home / "stop").exists(),
            cycle((TOTAL, str(self._number))),
        )

    def _add(self, store: Any, key: str) -> Any:
        """Add 1 to ``key``. With an async ``store``, the result must be awaited."""
        if self._kind.endswith("counter"):
            return store.bucket(KINDS[self._kind]).counter(key).add(1)
        return store.bucket(KINDS[self._kind], codec="json").update(key, lambda old: (old or 0) + 1)


def run_adders(
    home: Path, kind: str, *, seconds: float, kills_min: int, additions_per_kill: int
) -> tuple[list[float], str]:
    """Kill owners until the time and the kills are over. Return takeover times and findings.

    ``kind`` is one of `KINDS`. The times are in seconds, from a kill until a call that started
    after it was answered.
    """
    board, adders, takeovers_s = Board(home), list[BaseProcess](), list[float]()
    running: dict[int | None, int] = {}  # The adders' numbers, by process id.

    def start() -> None:
        adders.append(_spawn(Adder(home, kind, len(adders), os.getpid()).run))
        running[adders[-1].pid] = len(adders) - 1

    def counts() -> list[int]:
        return [board.additions[number] for number in running.values()]

    def wait_for_additions(count: int) -> bool:
        """Wait until the running adders have made ``count`` more additions in total."""
        wanted = sum(counts()) + count
        return _wait(board, lambda: sum(counts()) >= wanted)

    ends_s = time.monotonic() + seconds
    try:
        for _ in range(WORKERS):
            start()
        while wait_for_additions(additions_per_kill) and _wait(board, lambda: all(counts())):
            if len(takeovers_s) >= kills_min and time.monotonic() >= ends_s:
                (home / "stop").touch()
                _wait(board, lambda: all(adders[each].exitcode == 0 for each in running.values()))
                break
            owner, killed_s = adders[running.pop(read_owner(home / "data").pid)], time.monotonic()
            owner.kill()
            owner.join()
            # Each survivor may have one call that started before the kill.
            wait_for_additions(len(running) + 1)
            takeovers_s.append(time.monotonic() - killed_s)
            start()
    finally:
        for adder in adders:
            adder.kill()
            adder.join()
    additions = board.additions[: len(adders)].tolist()
    killed = set(range(len(adders))) - set(running.values())
    return takeovers_s, board.findings() or "\n".join(_wrong_sums(home, kind, additions, killed))


def _wrong_sums(home: Path, kind: str, additions: list[int], killed: set[int]) -> Iterator[str]:
    """Compare the stored numbers with each adder's number of acknowledged ``additions``."""
    acknowledged, in_doubt = Counter[str](), Counter[str]()
    for number, count in enumerate(additions):
        # An adder alternates between the total and its own key, and starts with the total.
        acknowledged.update({TOTAL: (count + 1) // 2, str(number): count // 2})
        if number in killed:  # Its next addition may have been stored without an answer.
            in_doubt[str(number) if count % 2 else TOTAL] += 1
    with sync.open_node(home / "data", shared=True) as node:
        for key, count in acknowledged.items():
            if kind.endswith("counter"):
                stored = node.store.bucket(KINDS[kind]).counter(key).value()
            else:
                stored = node.store.bucket(KINDS[kind], codec="json").get(key).one() or 0
            if not count <= stored <= count + in_doubt[key]:
                yield f"key {key} has {stored} after {count} acknowledged additions"


@click.command()
@click.option("--minutes", type=click.FloatRange(0), default=10.0, show_default=True)
@click.option("--bug", type=click.Choice(list(BUGS)), help="Plant this bug, and expect to find it.")
@click.option("--add", "kind", type=click.Choice(list(KINDS)), help="Check additions of this kind.")
def main(minutes: float, bug: str | None, kind: str | None) -> None:
    """Check that no get is stale or goes backwards, or no addition is lost, while owners fail."""
    if bug and kind:
        raise click.UsageError("the planted bugs affect only gets: give --bug or --add, not both")
    with TemporaryDirectory() as home:
        if kind:
            takeovers_s, faults = run_adders(
                Path(home), kind, seconds=60 * minutes, kills_min=1, additions_per_kill=2000
            )
            slowest_s = max(takeovers_s, default=0.0)
            click.echo(f"{len(takeovers_s)} kills, slowest takeover {slowest_s:.2f} s")
            if slowest_s > TAKEOVER_S_MAX:
                faults += f"\na takeover took more than {TAKEOVER_S_MAX:g} s"
        else:
            counts, faults = run(Path(home), bug, seconds=60 * minutes, rounds_min=1)
            click.echo(", ".join(f"{count:,} {name}" for name, count in counts.items()))
    click.echo(faults.strip() or "no fault")
    sys.exit("wrong read" not in faults if bug else bool(faults))


if __name__ == "__main__":
    main()
