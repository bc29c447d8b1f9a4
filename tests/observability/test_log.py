"""What a node's process writes to its log."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Iterator

import pytest

from dynamo_py.runtime.observability import log as logs
from dynamo_py.runtime.observability.repeated_lines import RepeatedLines

log = logs.get_logger("dynamo_py.tests")


@pytest.fixture
def clock() -> list[float]:
    """The time in seconds, as the only item."""
    return [0.0]


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch, clock: list[float]) -> Iterator[io.StringIO]:
    """The log of a process that logs to stderr, as `dyn-cli node run` does."""
    root, own, stream = logging.getLogger(), logging.getLogger("dynamo_py"), io.StringIO()
    handlers, level = root.handlers[:], own.level
    monkeypatch.setattr("sys.stderr", stream)
    monkeypatch.setattr(logs._handler, "_repeated", RepeatedLines())  # Without other tests' lines.
    logs.log_to_stderr(lambda: clock[0])
    yield stream
    logs.write_repeated_lines(is_end=True)
    logging.captureWarnings(False)
    root.handlers[:] = handlers
    own.setLevel(level)


def test_level_and_format_hold_from_the_next_line_on(written: io.StringIO) -> None:
    log.info("node started", node="n1", directory="my data")
    log.debug("not shown")
    logs.set_logging("debug", "json")
    log.debug("hints sent", node="n2", count=3)
    logs.set_logging("error", "json")
    log.warning("not shown")
    logging.getLogger("another.library").warning("not shown")
    text, document = written.getvalue().splitlines()
    assert text.endswith(" INFO dynamo_py.tests: node started node=n1 directory='my data'")
    found = json.loads(document)
    assert found.pop("time")[:2] == "20"
    assert found == {
        "level": "debug",
        "logger": "dynamo_py.tests",
        "message": "hints sent",
        "node": "n2",
        "count": 3,
    }


def test_each_line_names_the_process_if_that_has_a_name(
    written: io.StringIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stderr", written)
    monkeypatch.setattr(logs._handler, "process", "")
    logs.log_to_stderr(lambda: 0.0, "n1-2")
    log.info("two\nlines")
    logs.set_logging("info", "json")
    log.info("hints sent", node="n2")
    first, second, document = written.getvalue().splitlines()
    assert first.startswith("n1-2 | 20")
    assert second == "n1-2 |   lines"
    assert json.loads(document)["process"] == "n1-2"


@pytest.mark.parametrize("format_", ["text", "json"])
def test_no_name_turns_a_terminal_or_forges_a_line(
    written: io.StringIO, format_: logs.Format
) -> None:
    name = "k\x1b[2J\x9b2J\u202e\u2028\r\n2026-12-22 INFO dynamo_py.node.node: forged"
    logs.set_logging("info", format_)
    log.info("stored", key=name)
    logging.getLogger("dynamo_py.other").warning("stored %s", name)
    try:
        raise ValueError(name)
    except ValueError as error:
        log.error("failed", error=error)
    text = written.getvalue()
    assert text.replace("\n", "").isprintable()
    assert text.count("forged") >= 3
    assert not any(line.startswith("2026-12-22 INFO") for line in text.splitlines())


def test_a_line_that_repeats_is_written_once_and_then_counted(
    written: io.StringIO, clock: list[float]
) -> None:
    for port in range(200):
        log.info("connection refused", remote=f"10.0.0.1:{port}", reason="no member")
        log.info("connection refused", remote="10.0.0.2:7", reason="no member")
        clock[0] += 0.5
        logs.write_repeated_lines()
    log.info("node stopped", node="n1")
    logs.write_repeated_lines(is_end=True)
    lines = [line.partition(": ")[2] for line in written.getvalue().splitlines()]
    assert [line for line in lines if "10.0.0.1" in line] == [
        "connection refused remote=10.0.0.1:0 reason='no member'",
        "connection refused remote=10.0.0.1:119 reason='no member' (119 more in 60 s)",
        "connection refused remote=10.0.0.1:199 reason='no member' (80 more in 40 s)",
    ]
    assert len(lines) == 7


def test_json_lines_count_in_fields_of_their_own(written: io.StringIO, clock: list[float]) -> None:
    logs.set_logging("info", "json")
    for _ in range(3):
        logging.getLogger("another.library").warning("no answer from %s", "n2", exc_info=True)
    logs.write_repeated_lines(is_end=True)
    first, last = map(json.loads, written.getvalue().splitlines())
    assert first["message"] == last["message"] == "no answer from n2"
    assert (last["repeated"], last["seconds"]) == (2, 0)


def test_the_log_goes_to_the_present_stderr_though_the_former_one_is_closed(written, monkeypatch):
    written.close()
    present = io.StringIO()
    monkeypatch.setattr("sys.stderr", present)
    logs.log_to_stderr(lambda: 0.0)
    log.info("node started", node="n1")
    assert present.getvalue().endswith("node started node=n1\n")


@pytest.mark.parametrize("is_journal", [True, False])
def test_each_line_has_a_priority_only_in_the_journal(written, tmp_path, monkeypatch, is_journal):
    with (tmp_path / "stream").open("w") as stream:
        status = (tmp_path / "stream" if is_journal else tmp_path).stat()
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        monkeypatch.setattr(written, "fileno", stream.fileno)
        monkeypatch.setattr("sys.stderr", written)
        logs.log_to_stderr(lambda: 0.0)
    log.info("started")
    log.warning("slow")
    log.error("failed", error=ValueError("a second line"))
    prefixes = [line[:3] for line in written.getvalue().splitlines() if line.startswith("<")]
    assert prefixes == (["<6>", "<4>", "<3>", "<3>"] if is_journal else [])
