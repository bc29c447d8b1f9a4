"""Passes an embedded node's log records to the application's handlers in a separate thread.

A handler may be slow, or may write to the store. In the node's thread, it would hold up the
requests of all processes, including its own.
"""

from __future__ import annotations

import atexit
import logging
from contextlib import suppress
from functools import partial

from dynamo_py.errors import WrongState
from dynamo_py.runtime.application import exiting
from dynamo_py.runtime.application.errands import Errands
from dynamo_py.runtime.application.node_threads import this_thread

RECORDS_MAX = 10_000
"""Maximum number of records that wait for the handlers. Further records are only counted."""
HANDLERS_WAIT_S = 1.0
"""Maximum time for which a close, a fork or the exit waits for the handlers."""
_LOST = "lines are missing here, since they could not be written"

deliveries = Errands("dynamo_py log")
_lost_count = 0


def deferring_logger(name: str) -> logging.Logger:
    """Return the logger ``name``, whose handlers never run in the threads of an embedded node."""
    logger = logging.getLogger(name)
    logger.addFilter(_handle_here_or_defer)
    return logger


@atexit.register  # This runs before `logging.shutdown`, which was registered earlier.
def flush_log() -> None:
    """Wait for up to `HANDLERS_WAIT_S` until the handlers have received all records."""
    if not this_thread.serves_node:  # A handler may be waiting for this thread's node.
        deliveries.finish(HANDLERS_WAIT_S)


def record_of_loss(logger_name: str, lines: int) -> logging.LogRecord:
    """Return a record that reports how many lines are missing from the log."""
    record = logging.LogRecord(
        logger_name, logging.WARNING, __file__, 0, f"{_LOST} lines={lines}", None, None
    )
    record.event, record.facts = _LOST, {"lines": lines}
    return record


def _handle_here_or_defer(record: logging.LogRecord) -> bool:
    global _lost_count
    if not this_thread.serves_node:
        return True
    if len(deliveries) >= RECORDS_MAX:
        _lost_count += 1
    # Only a problem justifies calling handlers that `logging.shutdown` has closed.
    elif record.levelno >= logging.WARNING or not exiting.are_handlers_done:
        if _lost_count:
            deliveries.add(partial(_deliver, record_of_loss(record.name, _lost_count)))
            _lost_count = 0
        deliveries.add(partial(_deliver, record))
    return False


def _deliver(record: logging.LogRecord) -> None:
    with suppress(WrongState):  # A handler cannot write a node's last lines to that node's store.
        logging.getLogger(record.name).handle(record)
