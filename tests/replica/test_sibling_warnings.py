"""Keys with many siblings are named in the log, which is not flooded."""

from __future__ import annotations

import logging

import pytest

from dynamo_py.storage.replica.conflicts import (
    WARNED_KEYS_MAX,
    WARNING_INTERVAL_MS,
    SiblingWarnings,
)


class Log:
    """`SiblingWarnings` with a clock that the test holds, and the lines that it has logged."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.WARNING)
        self._caplog = caplog
        self.now_ms = 1_700_000_000_000
        self.warnings = SiblingWarnings(lambda: self.now_ms)

    @property
    def lines(self) -> list[str]:
        return [record.getMessage() for record in self._caplog.records]


@pytest.fixture
def log(caplog) -> Log:
    return Log(caplog)


def test_a_key_is_named_once_an_hour_and_counted_each_time(log):
    for _ in range(5):
        log.warnings.note(b"carts\0alice", 26)
    (line,) = log.lines
    assert "key=carts/alice" in line
    assert "siblings=26" in line
    log.now_ms += WARNING_INTERVAL_MS
    log.warnings.note(b"carts\0alice", 40)
    assert len(log.lines) == 2
    assert log.warnings.metrics()["puts_with_many_siblings_total"] == 6


def test_a_bounded_number_of_keys_is_named_an_hour(log):
    for k in range(3 * WARNED_KEYS_MAX):
        log.warnings.note(b"b\0%d" % k, 25)
        log.warnings._check()
    assert len(log.lines) == WARNED_KEYS_MAX
    log.now_ms += WARNING_INTERVAL_MS
    log.warnings.note(b"b\0another", 25)
    assert len(log.lines) == WARNED_KEYS_MAX + 1


def test_a_clock_that_was_set_back_does_not_silence_the_log(log):
    log.warnings.note(b"b\0k", 25)
    log.now_ms -= 10 * WARNING_INTERVAL_MS
    log.warnings.note(b"b\0k", 25)
    assert len(log.lines) == 2


def test_a_key_of_any_bytes_is_logged_on_one_line_and_cut(log):
    log.warnings.note(b"b\0\xff\n" + b"x" * 1000, 25)
    (line,) = log.lines
    assert "\n" not in line
    assert len(line) < 400
