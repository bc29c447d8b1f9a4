"""Shows the logs of simulated nodes with virtual timestamps, or switches them off.

The simulator's commands switch the logs off by default, because a run with faults logs hundreds of
expected warnings.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import trio

LOGGERS = ("dynamo_py", "gossip")
NEVER = logging.CRITICAL + 1
JOINING_LOGGERS = ("dynamo_py.cluster.joining.founding", "dynamo_py.cluster.joining.joining")
"""The loggers that warn if a node has to wait for its seeds, or for its region to be added."""


def silence_logs() -> None:
    """Switch off the nodes' logs, which also saves the time that logging takes."""
    for name in LOGGERS:
        logging.getLogger(name).setLevel(NEVER)


def show_logs(level: int = logging.INFO) -> None:
    """Write the nodes' logs to stderr, with the virtual time on each line."""
    handler = logging.StreamHandler()
    handler.setFormatter(_VirtualTimeFormatter("%(message)s"))
    for name in LOGGERS:
        logger = logging.getLogger(name)
        logger.setLevel(level)
        logger.propagate = False
        logger.handlers = [handler]


@contextmanager
def quiet_joining() -> Iterator[None]:
    """Hold back the warnings about waiting nodes, and log them only if the block fails.

    The simulation starts all nodes at once, so they wait for each other even in a healthy run. A
    log that also shows information, as after `show_logs`, stays complete.
    """
    held: list[logging.LogRecord] = []

    def is_shown(record: logging.LogRecord) -> bool:
        is_verbose = logging.getLogger(record.name).isEnabledFor(logging.INFO)
        if is_verbose or record.levelno != logging.WARNING:
            return True
        held.append(record)
        return False

    for name in JOINING_LOGGERS:
        logging.getLogger(name).addFilter(is_shown)
    try:
        yield
        held.clear()
    finally:
        for name in JOINING_LOGGERS:
            logging.getLogger(name).removeFilter(is_shown)
        for record in held:
            logging.getLogger(record.name).handle(record)


class _VirtualTimeFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        try:
            return f"{trio.current_time():10.3f} s  {text}"
        except RuntimeError:  # There is no virtual time before and after a run.
            return text
