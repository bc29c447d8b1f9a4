"""Shows the logs of simulated nodes with virtual timestamps, or switches them off.

The simulator's commands switch the logs off by default, because a run with faults logs hundreds of
expected warnings.
"""

from __future__ import annotations

import logging

import trio

LOGGERS = ("dynamo_py", "gossip")
NEVER = logging.CRITICAL + 1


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


class _VirtualTimeFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        try:
            return f"{trio.current_time():10.3f} s  {text}"
        except RuntimeError:  # There is no virtual time before and after a run.
            return text
