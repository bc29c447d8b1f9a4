"""Prints results to stdout, as JSON or text, and diagnostics to stderr.

In JSON, bytes are written as a string if they are valid UTF-8, and as ``{"base64": …}`` otherwise.
NaN and infinity are written as strings, as in the responses of the HTTP server.
"""

from __future__ import annotations

import base64
import json
import os
import re
import sys
from collections.abc import Iterable, Sequence
from typing import NamedTuple, TextIO

import click

from dyn_cli.framework.failures import ExitStatus, OutputClosed, OutputFailed

PROGRAM = "dyn-cli"
program_name = [PROGRAM]
"""Holds the program name that prefixes messages on stderr. `dyn_cli.main.run` sets it."""
TABLE_WIDTH_MAX = 10_000
"""The width, in characters, at which tables are rendered. It is larger than any table, so a narrow
terminal wraps lines instead of truncating them."""
_DECODED_TEXT = re.compile("[^\udc80-\udcff]+")
"""Matches everything except the surrogates with which `os.fsdecode` represents undecodable
bytes."""
_BYTE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


class TextTable(NamedTuple):
    """A table with aligned columns."""

    columns: Sequence[str]
    rows: Sequence[Sequence[object]]


class Answer(NamedTuple):
    """The result of a command, both as a JSON document and as human-readable text.

    ``text`` may be a generator, which runs only if the user wants text. Bytes in it are printed
    unchanged.
    """

    document: object
    text: Iterable[str | bytes | TextTable]
    status: ExitStatus = ExitStatus.DONE


def print_answer(answer: Answer, is_json: bool) -> ExitStatus:
    """Print a command's result as JSON or as text, and return its exit status."""
    if is_json:
        print_json(answer.document)
        return answer.status
    for part in answer.text:
        if isinstance(part, bytes):
            print_bytes(part)
        elif isinstance(part, TextTable):
            print_table(*part)
        else:
            print_text(part)
    return answer.status


def print_json(document: object) -> None:
    """Print one JSON document on a line of its own."""
    from dynamo_py.client.values.standard_json import standard_json
    from dynamo_py.runtime.observability.printable import printable_json

    text = printable_json(json.dumps(document, ensure_ascii=False))
    print_bytes(standard_json(f"{text}\n".encode()))


def print_text(text: str) -> None:
    """Print a line of text, escaping unprintable characters.

    Undecodable bytes that came from the shell, for example in a directory name, are printed
    unchanged.
    """
    from dynamo_py.runtime.observability.printable import printable

    line = _DECODED_TEXT.sub(lambda found: printable(found[0]), text)
    print_bytes(f"{line}\n".encode(errors="surrogateescape"))


def print_bytes(data: bytes) -> None:
    """Write exactly these bytes to stdout. Raises `OutputClosed` or `OutputFailed`."""
    if sys.stdout is None:  # The shell has closed stdout with ``>&-``.
        raise OutputFailed("the output cannot be written: it is closed")
    try:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise OutputClosed from None
    except OSError as error:
        why = str(error.strerror).lower()
        raise OutputFailed(f"the output cannot be written: {why}") from None


def check_output_open() -> None:
    """Raise `OutputClosed` if stdout is a pipe whose reader has exited, without writing to it."""
    import select

    poller = select.poll()
    try:
        poller.register(sys.stdout, select.POLLOUT)
    except OSError, TypeError:  # It has no file descriptor.
        return
    # The writing end of a pipe reports an error or a hang-up once it has no reader.
    if any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll(0)):
        raise OutputClosed


def table_text(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Render a table with aligned columns, styled if stdout is a terminal.

    Cells are never truncated, and unprintable characters are escaped.
    """
    from rich import table as rich_table
    from rich.console import Console
    from rich.text import Text

    from dynamo_py.runtime.observability.printable import printable

    table = rich_table.Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column, no_wrap=True)
    for row in rows:
        table.add_row(*(Text("" if cell is None else printable(str(cell))) for cell in row))
    console = Console(width=TABLE_WIDTH_MAX)
    with console.capture() as captured:
        console.print(table)
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


def text_of(parts: Iterable[str | TextTable]) -> str:
    """Return the text that `print_answer` would print for these parts."""
    from dynamo_py.runtime.observability.printable import printable

    lines = (
        table_text(*part) if isinstance(part, TextTable) else printable(part) for part in parts
    )
    return "\n".join(lines)


def print_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table."""
    print_bytes(f"{table_text(columns, rows)}\n".encode())


def note(text: str) -> None:
    """Print a line to stderr, prefixed with the program's name. Write errors are ignored."""
    from dynamo_py.runtime.observability.printable import printable

    try:
        click.echo(f"{program_name[0]}: {printable(text)}", err=True)
    except OSError:
        _discard(sys.stderr)


def close_output() -> None:
    """Discard all further output, so that Python's flush at exit does not fail."""
    if sys.stdout is not None:
        _discard(sys.stdout)


def _discard(stream: TextIO) -> None:
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def is_terminal(stream: TextIO | None) -> bool:
    """Return whether the stream is a terminal. None stands for a closed stream."""
    return stream is not None and stream.isatty()


# --- formatting values ----------------------------------------------------------------------------


def shown(data: bytes) -> str | dict[str, str]:
    """Convert bytes for JSON: to a string if they are UTF-8, otherwise to ``{"base64": …}``."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def typed(key: bytes) -> str:
    """Quote a key for a shell, if necessary. Unprintable keys look like ``$'new\\nline'``."""
    from dynamo_py.runtime.observability.shell import quoted

    return quoted(key)


def line_of(key: bytes) -> str:
    """Format a key as a single unambiguous line for other programs to read.

    The key is returned unchanged, unless it has unprintable characters or starts with ``$'``. In
    those cases it is quoted with `typed`.
    """
    text = key.decode(errors="surrogateescape")
    return text if text.isprintable() and not text.startswith("$'") else typed(key)


def size(data_bytes: float) -> str:
    """Format a byte count, such as ``1.5 KiB``. A negative count is unknown, and gives ``?``."""
    if data_bytes < 0:
        return "?"
    amount, unit = data_bytes, _BYTE_UNITS[0]
    for larger in _BYTE_UNITS[1:]:
        if amount < 1024:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.0f} {unit}" if unit == "B" else f"{amount:.1f} {unit}"


def known(figure: int) -> int | None:
    """Return the number, or None if it is negative, which is how nodes report an unknown value."""
    return None if figure < 0 else figure


def counted(count: int, noun: str, plural: str | None = None) -> str:
    """Format a count with its noun, such as ``1 token`` or ``2 tokens``."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def span(seconds: float) -> str:
    """Format a duration in its two largest non-zero units, such as ``1 h 5 min``."""
    whole = round(seconds)
    units = (("d", whole // 86_400), ("h", whole // 3600 % 24), ("min", whole // 60 % 60))
    parts = [f"{count} {unit}" for unit, count in (*units, ("s", whole % 60)) if count]
    return " ".join(parts[:2]) or "0 s"
