"""Escapes untrusted text, such as key names, for display in terminals and logs.

The escaped text cannot start a new line, move the cursor, or reverse the direction of other text.
"""

from __future__ import annotations

import json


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
