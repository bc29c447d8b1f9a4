"""Structured logging on top of the standard library: each event has a message and named fields.

An embedded node must not print anything. Its host program configures `logging`, and finds an
event's fields in ``record.facts``. A process that runs only a node calls `log_to_stderr`.
"""

from __future__ import annotations

import copy
import json
import logging
import os
import sys
from collections.abc import Callable, Hashable
from datetime import datetime
from typing import Literal, TextIO

from dynamo_py.runtime.application.node_threads import this_thread
from dynamo_py.runtime.observability.deferred_log import deferring_logger, record_of_loss
from dynamo_py.runtime.observability.output import output_of, write_in_threads
from dynamo_py.runtime.observability.printable import printable_lines
from dynamo_py.runtime.observability.repeated_lines import HeldBackLines, RepeatedLines

Level = Literal["debug", "info", "warning", "error"]
Format = Literal["text", "json"]
_LOSS_LOGGER = "dynamo_py.observability.log"


class Logger:
    """Logs events with named fields, for example ``log.info("node started", node="n1")``."""

    def __init__(self, name: str) -> None:
        self._logger = deferring_logger(name)

    def debug(self, event: str, **facts: object) -> None:
        self._log(logging.DEBUG, event, facts)

    def info(self, event: str, **facts: object) -> None:
        self._log(logging.INFO, event, facts)

    def warning(self, event: str, **facts: object) -> None:
        self._log(logging.WARNING, event, facts)

    def error(self, event: str, *, error: Exception | None = None, **facts: object) -> None:
        """Log an error event. If ``error`` is given, include its traceback."""
        self._log(logging.ERROR, event, facts, error)

    def _log(
        self, level: int, event: str, facts: dict[str, object], error: Exception | None = None
    ) -> None:
        logger = self._logger
        # `isEnabledFor` may need a lock that `logging.config` holds while it creates a handler, and
        # that handler may be waiting for an embedded node to start.
        if this_thread.serves_node:
            is_enabled = level >= logger.getEffectiveLevel() and level > logger.manager.disable
        else:
            is_enabled = logger.isEnabledFor(level)
        if is_enabled:
            text = " ".join([event, *(f"{key}={_quoted(fact)}" for key, fact in facts.items())])
            # `stacklevel` attributes the record to the code that called this class.
            extra = {"event": event, "facts": facts}
            logger._log(level, text, (), extra=extra, exc_info=error, stacklevel=3)


def get_logger(name: str) -> Logger:
    """Return the logger ``name``. Users configure loggers by name, so a name never changes."""
    return Logger(name)


_PRIORITIES = ((logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6), (logging.NOTSET, 7))
"""The syslog priority for the records from each level upwards."""


class _Handler(logging.StreamHandler[TextIO]):
    """Writes log lines, but only counts repeats (see `repeated_lines`)."""

    monotonic: Callable[[], float]
    """A monotonic clock in seconds. It must be set before anything is logged."""
    process = ""
    """The process name to show on each line, or an empty string."""
    is_journal = False
    """Whether the lines go to systemd's journal."""

    def __init__(self) -> None:
        super().__init__(sys.stderr)
        self._repeated: RepeatedLines[logging.LogRecord] = RepeatedLines()

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record, unless it is a repeat. `logging` never calls this concurrently."""
        kept = record
        # Do not keep the traceback. The first line already shows it, and it would keep objects
        # alive.
        if record.exc_info is not None:
            kept = copy.copy(record)
            kept.exc_info = None
        # ``facts`` are the values of the record's fields, such as the name of a member.
        message, facts = _kind_of(record)
        now_s = self.monotonic()
        if not self._repeated.hold_back(message, facts, kept, now_s):
            if facts != ():
                # First write the held-back lines with the same fields, to keep the lines in order.
                self._write(self._repeated.earlier(facts, now_s))
            super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        """Format a record. The journal takes each line's priority from a prefix such as ``<4>``."""
        text = super().format(record)
        if not self.is_journal:
            return text
        priority = next(priority for level, priority in _PRIORITIES if record.levelno >= level)
        return "\n".join(f"<{priority}>{line}" for line in text.split("\n"))

    def write_repeated(self, *, is_end: bool) -> None:
        """For each kind of suppressed line that is due, write the last line with a repeat count."""
        self.acquire()
        try:
            self._write(self._repeated.due(self.monotonic(), is_end=is_end))
        finally:
            self.release()

    def text_of_loss(self, lines: int) -> str:
        """Return a log line that reports how many lines could not be written."""
        return f"{self.format(record_of_loss(_LOSS_LOGGER, lines))}\n"

    def _write(self, repeated: list[HeldBackLines[logging.LogRecord]]) -> None:
        for counted in repeated:
            record = copy.copy(counted.last)
            record.repeated = {"repeated": counted.count, "seconds": round(counted.seconds)}
            super().emit(record)


_handler = _Handler()
"""The handler that writes this process's log after `log_to_stderr` has been called."""


def log_to_stderr(monotonic: Callable[[], float], process: str = "") -> None:
    """Send the output of all loggers in this process to stderr.

    `set_logging` sets the level and the format. ``monotonic`` is a clock in seconds. If ``process``
    is given, each line includes that name. Call `write_repeated_lines` periodically, and once more
    before the process exits.

    After this call, neither logging nor printing ever blocks on a slow reader (see
    `dynamo_py.runtime.observability.output`).
    """
    write_in_threads()
    _handler.monotonic, _handler.process = monotonic, process
    # `setStream` would flush the previous stream, which may be closed.
    _handler.stream = sys.stderr
    _handler.is_journal = _is_journal(sys.stderr)
    if (output := output_of(sys.stderr)) is not None:
        output.text_of_loss = _handler.text_of_loss
    logging.getLogger().addHandler(_handler)
    logging.captureWarnings(True)
    set_logging("info", "text")


def _is_journal(stream: TextIO) -> bool:
    """Return whether ``stream`` leads to the journal. A redirected child has the variable too."""
    try:
        status = os.fstat(stream.fileno())
    except AttributeError, OSError, ValueError:  # The stream is missing, or is not a file.
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def write_repeated_lines(*, is_end: bool = False) -> None:
    """Write the repeat counts that are due for suppressed log lines; with ``is_end``, all
    counts."""
    _handler.write_repeated(is_end=is_end)
    _handler.flush()  # This also reports any lost lines, once writing is possible again.


def set_logging(level: Level, format_: Format) -> None:
    """Set the minimum log level and the log format, with effect from the next line.

    You can call this at any time. The format only applies to `log_to_stderr`, because a program
    with an embedded node formats its own log.
    """
    number = logging.getLevelNamesMapping()[level.upper()]
    logging.getLogger("dynamo_py").setLevel(number)
    _handler.setLevel(number)
    formatter = _TextFormatter if format_ == "text" else _JsonFormatter
    _handler.setFormatter(formatter(_handler.process))


def _kind_of(record: logging.LogRecord) -> tuple[Hashable, Hashable]:
    """Return a record's message, and the fields that distinguish records with the same message.

    Numeric fields are left out, so lines that differ only in a count or a duration are repeats.
    """
    source = record.name, record.levelno
    if not hasattr(record, "event"):  # The record comes from another library.
        return (*source, str(record.msg)), record.getMessage()
    facts = dict(record.facts)  # type: ignore[attr-defined]
    if "remote" in facts:  # Ignore the port, which differs for each connection from a host.
        facts["remote"] = facts["remote"].rpartition(":")[0]
    return (*source, record.event), tuple(str(v) for v in facts.values() if not _is_number(v))


def _is_number(fact: object) -> bool:
    return isinstance(fact, int | float)


class _TextFormatter(logging.Formatter):
    """Formats a record as ``time LEVEL module: message key=value``, plus any repeat count.

    If the process has a name, each line starts with ``process | ``. Only a record's first line
    starts with a time. Further lines, such as a traceback, are indented, so quoted text cannot pose
    as a separate record.
    """

    def __init__(self, process: str) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")
        self._prefix = f"{process} | " if process else ""

    def format(self, record: logging.LogRecord) -> str:
        lines = printable_lines(super().format(record))
        text = self._prefix + lines.replace("\n", f"\n{self._prefix}")
        if (repeated := getattr(record, "repeated", None)) is None:
            return text
        return f"{text} ({repeated['repeated']} more in {repeated['seconds']} s)"


class _JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON.

    The object has ``time``, ``level``, ``logger``, ``message`` and the event's fields, and
    ``process`` if the process has a name. A line that summarizes suppressed repeats also has
    ``repeated``, which is their number, and ``seconds``.
    """

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = {"process": process} if process else {}

    def format(self, record: logging.LogRecord) -> str:
        own = {
            "time": datetime.fromtimestamp(record.created).astimezone().isoformat(),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": getattr(record, "event", None) or record.getMessage(),
            **self._process,
        }
        if record.exc_info:
            own["traceback"] = self.formatException(record.exc_info)
        # `own` comes first so that the line starts with its keys, and last so that an event's
        # fields cannot overwrite them.
        facts = getattr(record, "facts", {}) | getattr(record, "repeated", {})
        return json.dumps(own | facts | own, default=str)


def _quoted(value: object) -> str:
    text = str(value)
    return repr(text) if " " in text or not text.isprintable() or not text else text
