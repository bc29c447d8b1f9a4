"""Loggers for events with facts, on top of the standard library's logging.

An embedded node must not print: its program configures `logging`, and finds an event's facts in
``record.facts``. A process that is a node calls `log_to_stderr`.
"""

from __future__ import annotations

import copy
import json
import logging
import sys
from collections.abc import Callable, Hashable
from datetime import datetime
from typing import Literal, TextIO

from dynamo_py.observability.output import output_of, write_in_threads
from dynamo_py.observability.printable import printable_lines
from dynamo_py.observability.repeated_lines import HeldBackLines, RepeatedLines

Level = Literal["debug", "info", "warning", "error"]
Format = Literal["text", "json"]


class Logger:
    """Logs events with facts: ``log.info("node started", node="n1")``."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def debug(self, event: str, **facts: object) -> None:
        self._log(logging.DEBUG, event, facts)

    def info(self, event: str, **facts: object) -> None:
        self._log(logging.INFO, event, facts)

    def warning(self, event: str, **facts: object) -> None:
        self._log(logging.WARNING, event, facts)

    def error(self, event: str, *, error: Exception | None = None, **facts: object) -> None:
        """With an ``error`` its traceback is logged."""
        self._log(logging.ERROR, event, facts, error)

    def _log(
        self, level: int, event: str, facts: dict[str, object], error: Exception | None = None
    ) -> None:
        if self._logger.isEnabledFor(level):
            text = " ".join([event, *(f"{key}={_quoted(fact)}" for key, fact in facts.items())])
            # The event is logged where this class was called from.
            extra = {"event": event, "facts": facts}
            self._logger.log(level, text, extra=extra, exc_info=error, stacklevel=3)


def get_logger(name: str) -> Logger:
    """The logger of the module ``name``."""
    return Logger(name)


_LOST = "lines are missing here, since they could not be written"


class _Handler(logging.StreamHandler[TextIO]):
    """Writes lines, and counts those that repeat (`dynamo_py.observability.repeated_lines`)."""

    monotonic: Callable[[], float]
    """A clock in seconds; set before anything is logged."""
    process = ""
    """The name of this process, which each line shows; or empty."""

    def __init__(self) -> None:
        super().__init__(sys.stderr)
        self._repeated: RepeatedLines[logging.LogRecord] = RepeatedLines()

    def emit(self, record: logging.LogRecord) -> None:
        """Called by `logging`, one call at a time."""
        kept = record
        if record.exc_info is not None:  # The first line shows it, and it would keep objects alive.
            kept = copy.copy(record)
            kept.exc_info = None
        (message, facts), now_s = _kind_of(record), self.monotonic()
        if not self._repeated.hold_back(message, facts, kept, now_s):
            if facts != ():
                self._write(self._repeated.earlier(facts, now_s))
            super().emit(record)

    def write_repeated(self, *, is_end: bool) -> None:
        """Write the last of each kind of lines that were held back, and how many they were."""
        self.acquire()
        try:
            self._write(self._repeated.due(self.monotonic(), is_end=is_end))
        finally:
            self.release()

    def text_of_loss(self, lines: int) -> str:
        """The line in place of those that could not be written."""
        record = logging.LogRecord(
            __name__, logging.WARNING, __file__, 0, f"{_LOST} lines={lines}", None, None
        )
        record.event, record.facts = _LOST, {"lines": lines}
        return f"{self.format(record)}\n"

    def _write(self, repeated: list[HeldBackLines[logging.LogRecord]]) -> None:
        for counted in repeated:
            record = copy.copy(counted.last)
            record.repeated = {"repeated": counted.count, "seconds": round(counted.seconds)}
            super().emit(record)


_handler = _Handler()
"""Writes this process's log, once `log_to_stderr` was called."""


def log_to_stderr(monotonic: Callable[[], float], process: str = "") -> None:
    """Write what all loggers of this process log to stderr; `set_logging` says how.

    ``monotonic`` is a clock in seconds. Each line names the ``process``, if it has a name. Call
    `write_repeated_lines` from time to time, and in the end.

    Neither this nor what else the process prints ever waits for the reader: see `output`.
    """
    write_in_threads()
    _handler.monotonic, _handler.process = monotonic, process
    _handler.stream = sys.stderr  # `setStream` would flush the former one, which may be closed.
    if (output := output_of(sys.stderr)) is not None:
        output.text_of_loss = _handler.text_of_loss
    logging.getLogger().addHandler(_handler)
    logging.captureWarnings(True)
    set_logging("info", "text")


def write_repeated_lines(*, is_end: bool = False) -> None:
    """Write how often lines have repeated that `log_to_stderr` held back; at the end, of all."""
    _handler.write_repeated(is_end=is_end)
    _handler.flush()  # Which says, once that is possible, how many lines could not be written.


def set_logging(level: Level, format_: Format) -> None:
    """Set the least level that is logged, and how a line looks; holds from the next line on.

    May be called at any time. The format is that of `log_to_stderr`: a program with an embedded
    node formats its log itself.
    """
    number = logging.getLevelNamesMapping()[level.upper()]
    logging.getLogger("dynamo_py").setLevel(number)
    _handler.setLevel(number)
    formatter = _TextFormatter if format_ == "text" else _JsonFormatter
    _handler.setFormatter(formatter(_handler.process))


def _kind_of(record: logging.LogRecord) -> tuple[Hashable, Hashable]:
    """The message of a line, and the facts that tell it from other lines with this message."""
    source = record.name, record.levelno
    if not hasattr(record, "event"):  # From another library.
        return (*source, str(record.msg)), record.getMessage()
    facts = dict(record.facts)  # type: ignore[attr-defined]
    if "remote" in facts:  # Each connection of one host has another port.
        facts["remote"] = facts["remote"].rpartition(":")[0]
    return (*source, record.event), tuple(str(v) for v in facts.values() if not _is_number(v))


def _is_number(fact: object) -> bool:
    return isinstance(fact, int | float)


class _TextFormatter(logging.Formatter):
    """``time LEVEL module: message key=value key=value``, and how often it was repeated.

    Each line begins with ``process | ``, if the process has a name. Only the first line of a record
    begins with a time: others, as of a traceback, are indented, whatever texts they quote.
    """

    def __init__(self, process: str) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")
        self._begin = f"{process} | " if process else ""

    def format(self, record: logging.LogRecord) -> str:
        lines = printable_lines(super().format(record))
        text = self._begin + lines.replace("\n", f"\n{self._begin}")
        if (repeated := getattr(record, "repeated", None)) is None:
            return text
        return f"{text} ({repeated['repeated']} more in {repeated['seconds']} s)"


class _JsonFormatter(logging.Formatter):
    """One JSON object a line: ``time``, ``level``, ``logger``, ``message``, and the facts.

    Also ``process``, if the process has a name. The last of several like lines also has
    ``repeated``, their number, and ``seconds``.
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
        # Own first, so that a line begins with them; and last, so that no fact replaces one.
        facts = getattr(record, "facts", {}) | getattr(record, "repeated", {})
        return json.dumps(own | facts | own, default=str)


def _quoted(value: object) -> str:
    text = str(value)
    return repr(text) if " " in text or not text.isprintable() or not text else text
