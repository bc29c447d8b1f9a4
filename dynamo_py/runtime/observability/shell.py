"""Formats the commands that messages suggest, so that they are safe to paste into a shell.

Names come from users, and the reader of a message may be an admin. Every suggested command with a
variable part is therefore built here. `tests/test_advice.py` checks the source for exceptions.
"""

from __future__ import annotations

import re

_NEEDS_NO_QUOTES = re.compile(r"[\w@%+=:,./-]+")
_ESCAPES = {"\\": "\\\\", "'": "\\'", "\n": "\\n", "\t": "\\t", "\r": "\\r"}


def quoted(word: object, *, also_escaped: str = "") -> str:
    r"""Return ``word`` as one word of a shell, with quotes only if it needs them.

    A word that has unprintable characters, or any of ``also_escaped``, looks like ``$'new\nline'``.
    """
    text = _text(word)
    if _NEEDS_NO_QUOTES.fullmatch(text):
        return text
    if text.isprintable() and not any(each in text for each in also_escaped):
        return "'" + text.replace("'", "'\"'\"'") + "'"
    return f"$'{''.join(_escaped(each, also_escaped) for each in text)}'"


def command_line(name: str, /, *arguments: object, **options: object) -> str:
    """Return a call of the dyn-cli command ``name``, such as ``"bucket set"``.

    ``bucket="b"`` becomes ``--bucket b``, and ``force=True`` becomes ``--force``. A list repeats
    its option, and None or False omits it.
    """
    return " ".join(["dyn-cli", *name.split(), *map(quoted, _words(arguments, options))])


def command(name: str, /, *arguments: object, **options: object) -> str:
    """Return `command_line` between backticks, for use in a sentence."""
    # A backtick in a name would seem to end the command.
    words = [quoted(each, also_escaped="`") for each in _words(arguments, options)]
    return f"`{' '.join(['dyn-cli', *name.split(), *words])}`"


def _words(arguments: tuple[object, ...], options: dict[str, object]) -> list[str]:
    """Order the arguments and options so that no value can be mistaken for an option."""
    named: list[str] = []
    for name, given in options.items():
        option = f"--{name.replace('_', '-')}"
        for value in given if isinstance(given, list) else [given]:
            if value is True:
                named.append(option)
            elif value is not None and value is not False:
                text = _text(value)
                named += [option + "=" + text] if text.startswith("-") else [option, text]
    positional = [_text(each) for each in arguments]
    if any(each.startswith("-") for each in positional):
        return [*named, "--", *positional]
    return [*positional, *named]


def _text(value: object) -> str:
    return value.decode(errors="surrogateescape") if isinstance(value, bytes) else str(value)


def _escaped(character: str, also_escaped: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    if character.isprintable() and character not in also_escaped:
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))
