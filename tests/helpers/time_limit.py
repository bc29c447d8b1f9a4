"""A pytest plugin that fails a test that runs too long, and lets the other tests continue.

The test is interrupted as if by Ctrl-C, because trio then cancels its tasks and cleans up.
pytest-timeout raises inside trio's run loop instead, after which no later test can start trio.
"""

from __future__ import annotations

import faulthandler
import signal
import sys

import pytest

LIMIT_S = 120
LONG_LIMIT_S = 600
"""The limit for tests that are marked ``long``."""
REPEAT_S = 10
"""Interval of further interrupts, in case that the cleanup hangs too."""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "time_limit(seconds): overrides the time limit of a test")
    # A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _limit_s(item: pytest.Item) -> float:
    if marker := item.get_closest_marker("time_limit"):
        return marker.args[0]
    return LONG_LIMIT_S if item.get_closest_marker("long") else LIMIT_S


def _limited(item: pytest.Item):
    """Run one stage of a test: its setup, its call or its teardown."""
    has_expired = False

    def interrupt(number, frame) -> None:
        nonlocal has_expired
        has_expired = True
        faulthandler.dump_traceback(sys.__stderr__)
        handler = signal.getsignal(signal.SIGINT)
        (handler if callable(handler) else signal.default_int_handler)(signal.SIGINT, frame)

    signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, _limit_s(item), REPEAT_S)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        if has_expired:
            pytest.fail(f"the test exceeded its time limit of {_limit_s(item)} s")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item):
    return (yield from _limited(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item):
    return (yield from _limited(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item):
    return (yield from _limited(item))
