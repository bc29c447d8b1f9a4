"""Escapes and shortens untrusted text, such as key names, for display in terminals and logs.

The escaped text cannot start a new line, move the cursor, or reverse the direction of other text.
"""

from __future__ import annotations

import json
import re

EXCERPT_CHARACTERS_MAX = 200
"""Maximum length at which a message quotes one piece of input."""
MESSAGE_CHARACTERS_MAX = 2000
"""Maximum length of an error's message."""


def shortened(text: str, characters_max: int = EXCERPT_CHARACTERS_MAX) -> str:
    """Return ``text``, with an ellipsis in place of its middle if it is too long."""
    if len(text) <= characters_max:
        return text
    kept = (characters_max - 1) // 2
    return f"{text[:kept]}…{text[-kept:]}"


def excerpt(value: object) -> str:
    """Return the `shortened` repr of any input, even if it is too deep or too large for `repr`."""
    if isinstance(value, str | bytes) and len(value) > 2 * EXCERPT_CHARACTERS_MAX:
        value = value[:EXCERPT_CHARACTERS_MAX] + value[-EXCERPT_CHARACTERS_MAX:]  # type: ignore[operator]
    try:
        return shortened(repr(value))
    except RecursionError, ValueError:  # Python refuses to print a huge integer.
        return f"a huge {type(value).__name__}"


def one_line(message: str) -> str:
    """Return an error's message, `printable` and no longer than `MESSAGE_CHARACTERS_MAX`."""
    text = printable(shortened(message, 2 * MESSAGE_CHARACTERS_MAX))
    if len(text) <= MESSAGE_CHARACTERS_MAX:
        return text
    # A long word is quoted input, so it goes before the sentences around it do.
    return shortened(re.sub(r"\S+", lambda word: shortened(word[0]), text), MESSAGE_CHARACTERS_MAX)


def printable(text: str) -> str:
    r"""Return ``text`` with unprintable characters escaped, as in ``\x1b``, ``\n`` or
    ``\u202e``."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def printable_lines(text: str) -> str:
    """Escape multi-line text, such as a traceback, and indent all lines except the first.

    The indentation ensures that a line injected through a name cannot pose as the program's own
    output.
    """
    return "\n  ".join(map(printable, text.rstrip("\n").split("\n")))


def printable_json(document: str) -> str:
    """Return an equivalent one-line JSON document, with JSON escapes for unprintable characters."""
    if document.isprintable():
        return document
    return "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in document)
