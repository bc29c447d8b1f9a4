"""Marks the code in findings, so that a name can neither become a command nor break one.

Readers, and the console's Copy buttons, take text between backticks for code. Any name may contain
backticks too. Rules therefore mark their code with a character that no report can contain, and
`rendered` escapes all backticks before it replaces these marks. Line breaks are marked likewise.
"""

from __future__ import annotations

import re

from dynamo_py.runtime.observability import shell

_MARK, _BREAK = "\ud800", "\ud801"
"""Surrogates that no decoding of bytes produces, even with ``surrogateescape``."""
_NODES_CODE = re.compile(r"(?<!\S)`(dyn-cli [^`]*|commit)`")


def code(text: str) -> str:
    """Mark ``text`` as code. Quote any variable part with ``also_escaped`` set to a backtick."""
    return f"{_MARK}{text}{_MARK}"


def command(name: str, /, *arguments: object, **options: object) -> str:
    """Mark a call of dyn-cli as code. The arguments are those of `shell.command`."""
    return code(shell.command(name, *arguments, **options)[1:-1])


def lines(*facts: str) -> str:
    """Join the lines of a finding's evidence, leaving out the empty ones."""
    return _BREAK.join(filter(None, facts))


def with_commands(sentence: str) -> str:
    """Mark the commands in a node's sentence about its own state, which quotes no client."""
    return _NODES_CODE.sub(lambda found: code(found[1]), sentence)


def without_code(sentence: str) -> str:
    """Replace the backticks in a node's sentence, in which code cannot be told from a name."""
    return sentence.replace("`", "'")


def escaped(text: str) -> str:
    """Return ``text`` with each backtick escaped like an unprintable character."""
    return text.replace("`", r"\x60")


def rendered(text: str) -> tuple[str, ...]:
    """Return the lines of ``text``, with backticks only around the marked code."""
    return tuple(escaped(text).replace(_MARK, "`").split(_BREAK))
