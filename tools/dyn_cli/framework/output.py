"""Printing: results on stdout, as JSON or as text, and notes on stderr.

In JSON, bytes are a string where they are UTF-8, else ``{"base64": …}``.
"""

from __future__ import annotations

import base64
import json
import os
import re
import shlex
import sys
from collections.abc import Iterable, Sequence
from typing import NamedTuple, TextIO

import click

from dyn_cli.framework.failures import ExitStatus, OutputClosed, OutputFailed

PROGRAM = "dyn-cli"
speaker = [PROGRAM]
"""The program whose notes are printed."""
TABLE_WIDTH_MAX = 10_000
"""In characters, wider than any table: a narrow terminal wraps lines instead of losing text."""
_PLAIN = re.compile(r"[\w@%+=:,./-]+")
"""What no shell changes."""
_NO_BYTES = re.compile("[^\udc80-\udcff]+")
"""What Python has read as text (`os.fsdecode`)."""
_ESCAPES = {"\\": "\\\\", "'": "\\'", "\n": "\\n", "\t": "\\t", "\r": "\\r"}
_BYTE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


class TextTable(NamedTuple):
    """A table with aligned columns."""

    columns: Sequence[str]
    rows: Sequence[Sequence[object]]


class Answer(NamedTuple):
    """What a command has found: a document for programs, and text for people.

    The text is made only where it is asked for. Bytes are printed as they are.
    """

    document: object
    text: Iterable[str | bytes | TextTable]
    status: ExitStatus = ExitStatus.DONE


def print_answer(answer: Answer, is_json: bool) -> ExitStatus:
    """Print it in the form that the user wants; returns the exit status."""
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
    from dynamo_py.observability.printable import printable_json

    print_bytes(f"{printable_json(json.dumps(document, ensure_ascii=False))}\n".encode())


def print_text(text: str) -> None:
    """Print a line of text, with escapes for what is none.

    Bytes that the shell has passed on, as in the name of a directory, stay as they are.
    """
    from dynamo_py.observability.printable import printable

    line = _NO_BYTES.sub(lambda found: printable(found[0]), text)
    print_bytes(f"{line}\n".encode(errors="surrogateescape"))


def print_bytes(data: bytes) -> None:
    """Write these bytes to stdout, and nothing else; raises `OutputClosed` or `OutputFailed`."""
    if sys.stdout is None:  # As after ``>&-``.
        raise OutputFailed("the output cannot be written: it is closed")
    try:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise OutputClosed from None
    except OSError as error:
        why = str(error.strerror).lower()
        raise OutputFailed(f"the output cannot be written: {why}") from None


def table_text(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """The lines of a table with aligned columns, in the colours of a terminal.

    No cell is cut off; what is no text has escapes.
    """
    from rich import table as rich_table
    from rich.console import Console
    from rich.text import Text

    from dynamo_py.observability.printable import printable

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
    """The text of an answer as `print_answer` prints it."""
    from dynamo_py.observability.printable import printable

    lines = (
        table_text(*part) if isinstance(part, TextTable) else printable(part) for part in parts
    )
    return "\n".join(lines)


def print_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table."""
    print_bytes(f"{table_text(columns, rows)}\n".encode())


def note(text: str) -> None:
    """Print a line on stderr, after the program's name. One that cannot be written is dropped."""
    from dynamo_py.observability.printable import printable

    try:
        click.echo(f"{speaker[0]}: {printable(text)}", err=True)
    except OSError:
        _discard(sys.stderr)


def close_output() -> None:
    """Discard all further output, so that Python's flush at exit does not fail."""
    if sys.stdout is not None:
        _discard(sys.stdout)


def _discard(stream: TextIO) -> None:
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def is_terminal(stream: TextIO | None) -> bool:
    """Whether a person sees it, or types it. A closed stream is None."""
    return stream is not None and stream.isatty()


# --- values as text -------------------------------------------------------------------------------


def shown(data: bytes) -> str | dict[str, str]:
    """Bytes as a value for a JSON document."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def typed(key: bytes) -> str:
    """A key as it is typed in a shell: as it is, in quotes, or as ``$'new\\nline'``."""
    text = key.decode(errors="surrogateescape")
    if text.isprintable():
        return text if _PLAIN.fullmatch(text) else shlex.quote(text)
    return f"$'{''.join(map(_escaped, text))}'"


def line_of(key: bytes) -> str:
    """A key on a line of its own, for other programs: as it is, unless that is not one clear line.

    Keys with characters that cannot be printed are as `typed` shows them.
    """
    text = key.decode(errors="surrogateescape")
    return text if text.isprintable() and not text.startswith("$'") else typed(key)


def _escaped(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    if character.isprintable():
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))


def size(data_bytes: float) -> str:
    """``1.5 KiB``: bytes in the largest unit that gives at least 1; ``?`` for a negative number."""
    if data_bytes < 0:
        return "?"
    amount, unit = data_bytes, _BYTE_UNITS[0]
    for larger in _BYTE_UNITS[1:]:
        if amount < 1024:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.0f} {unit}" if unit == "B" else f"{amount:.1f} {unit}"


def known(figure: int) -> int | None:
    """None for the negative number that stands for an unknown figure."""
    return None if figure < 0 else figure


def counted(count: int, noun: str, plural: str | None = None) -> str:
    """``1 token``, ``2 tokens``."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def span(seconds: float) -> str:
    """``1 h 5 min``: a duration in its two largest units that are not 0."""
    whole = round(seconds)
    units = (("d", whole // 86_400), ("h", whole // 3600 % 24), ("min", whole // 60 % 60))
    parts = [f"{count} {unit}" for unit, count in (*units, ("s", whole % 60)) if count]
    return " ".join(parts[:2]) or "0 s"
