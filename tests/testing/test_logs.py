from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest
import trio
import trio.testing

from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.testing.logs import LOGGERS, show_logs, silence_logs


@pytest.fixture(autouse=True)
def loggers_as_before() -> Iterator[None]:
    loggers = [logging.getLogger(name) for name in LOGGERS]
    before = [(each.level, each.propagate, each.handlers) for each in loggers]
    yield
    for each, (level, propagate, handlers) in zip(loggers, before, strict=True):
        each.setLevel(level)
        each.propagate, each.handlers = propagate, handlers


async def test_a_log_line_starts_with_the_virtual_time(
    capsys: pytest.CaptureFixture[str], autojump_clock: trio.testing.MockClock
) -> None:
    show_logs()
    await trio.sleep(12.5)
    get_logger("dynamo_py.example").info("node started", node="n1")
    assert capsys.readouterr().err == "    12.500 s  node started node=n1\n"


def test_a_log_line_outside_of_a_run_has_no_time(capsys: pytest.CaptureFixture[str]) -> None:
    show_logs()
    get_logger("dynamo_py.example").warning("disk full")
    assert capsys.readouterr().err == "disk full\n"


def test_silenced_logs_show_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    silence_logs()
    get_logger("dynamo_py.example").error("disk full")
    assert capsys.readouterr().err == ""
