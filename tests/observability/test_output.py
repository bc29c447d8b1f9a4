"""Output that waits for nobody: what is read of it, and what is said of the rest."""

from __future__ import annotations

import fcntl
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from random import Random

import pytest

from dynamo_py.runtime.observability.output import PENDING_BYTES_MAX, Output


class Pipe:
    """A pipe that is full after one page, and its reader."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()
        fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, 4096)
        os.set_blocking(self.reader, False)
        self.received = b""
        self.output = Output(self.writer)

    def read(self) -> None:
        with suppress(BlockingIOError):
            self.received += os.read(self.reader, 65536)

    def read_all(self, output: Output | None = None) -> list[str]:
        while not (output or self.output).finish(0.001):
            self.read()
        self.read()
        return self.received.decode().splitlines()

    def close(self) -> None:
        os.close(self.reader)
        assert self.output.finish(20)  # Its thread would go on with the next file of this number.
        os.close(self.writer)


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    made = Pipe()
    yield made
    made.close()


@pytest.mark.parametrize("seed", range(6))
def test_every_line_is_read_in_its_order_or_counted_where_it_is_missing(pipe, seed):
    output, random, count = pipe.output, Random(seed), 0
    for _ in range(5):
        for _ in range(random.randrange(1500)):
            output.write(f"{count} {'.' * random.randrange(3000)}\n".encode())
            count += 1
        for _ in range(random.randrange(400)):
            pipe.read()
    expected = missing = 0
    for line in pipe.read_all():
        if gap := re.match(r"(\d+) lines are missing here", line):
            missing += int(gap[1])
            expected += int(gap[1])
        else:
            assert int(line.split()[0]) == expected
            expected += 1
    assert (expected, missing) == (count, output.lost_lines)


def test_a_full_disk_costs_lines_and_their_number_is_said_once_there_is_room(pipe):
    file = os.open("/dev/full", os.O_WRONLY)
    output = Output(file)
    for _ in range(3):
        output.write(b"lost\n")
        assert output.finish()
    os.dup2(pipe.writer, file)
    output.flush()
    output.write(b"here again\n")
    assert pipe.read_all(output) == [
        "3 lines are missing here: they could not be written",
        "here again",
    ]
    os.close(file)


def test_a_closed_pipe_takes_nothing_and_stops_nobody():
    reader, writer = os.pipe()
    os.close(reader)
    output = Output(writer)
    for _ in range(3):
        output.write(b"a line\n" * 1000)
    assert output.finish()
    assert output.lost_lines == 3000
    os.close(writer)


def test_a_pipe_that_others_have_made_non_blocking_loses_nothing(pipe):
    os.set_blocking(pipe.writer, False)
    output = pipe.output
    output.write(b"a line\n" * 10_000)
    assert pipe.read_all() == ["a line"] * 10_000


def test_what_waits_for_the_reader_is_bounded(pipe):
    output = pipe.output
    line = b"." * 999 + b"\n"
    for _ in range(3 * PENDING_BYTES_MAX // 1000):
        output.write(line)
    assert 2 * PENDING_BYTES_MAX - 20_000 < 1000 * output.lost_lines < 2 * PENDING_BYTES_MAX


SCRIPT = """
import os, signal, sys
from dynamo_py.runtime.observability.output import write_in_threads
write_in_threads()
print("first", "line")
child = os.fork()
print("child" if not child else "parent", file=sys.stderr)
if child:
    os.waitpid(child, 0)
    signal.raise_signal(signal.SIGTTOU)
    print("at the end", end="")
"""


def test_a_process_and_its_fork_write_each_line_once_before_they_end():
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", SCRIPT]  # For the fork.
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.stdout == "first line\nat the end"
    assert sorted(done.stderr.splitlines()) == ["child", "parent"]


def test_a_file_that_is_opened_later_does_not_become_stderr(tmp_path):
    script = f"""if True:
        import os
        from dynamo_py.runtime.observability.output import write_in_threads
        write_in_threads()
        open({str(tmp_path / "table")!r}, "w").write("data")
        assert os.open("/dev/null", os.O_RDONLY) > 2
        os.write(2, b"a traceback")
    """
    command = ["sh", "-c", '"$0" -c "$1" 2>&- >&-', sys.executable, script]
    assert subprocess.run(command).returncode == 0
    assert (tmp_path / "table").read_text() == "data"
