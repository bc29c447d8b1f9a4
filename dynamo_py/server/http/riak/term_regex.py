"""A restricted regular expression engine for ``term_regex`` that matches in linear time.

Python's `re` takes exponential time on some patterns, so a client could use one to block the event
loop. This engine supports no groups, alternatives or repetition counts. A pattern is a sequence of
characters or character classes, each of which may be optional or repeated. The matcher follows all
possible paths through the pattern simultaneously (Thompson 1968).
"""

from __future__ import annotations

import re
from typing import NamedTuple

from dynamo_py.runtime.observability.printable import shortened
from dynamo_py.server.http.protocol.exchange import HttpError

LENGTH_MAX = 50
TERM_LENGTH_MAX = 256
"""Maximum length of a term. Longer terms never match."""
_CHARACTER = re.compile(r"(\\[\WdDwWsS]|\[\^?\]?[^\]]*\]|[^\\\[\](){}|*+?^$])([*+?]?)\??", re.S)
"""Matches an escape, a class or a plain character (group 1), and its quantifier (group 2). A
further ``?`` makes the quantifier lazy, which does not change whether a term matches."""


class _Character(NamedTuple):
    """One element of a pattern: a character or character class, with its quantifier."""

    pattern: re.Pattern[str]
    is_optional: bool
    is_repeated: bool


class TermRegex:
    """A compiled ``term_regex`` pattern. `matches` searches for it anywhere in a term."""

    def __init__(self, text: str) -> None:
        """Compile ``text``. Raises `HttpError` 400 if it is invalid or uses unsupported syntax."""
        self._is_start_anchored = text.startswith("^")
        self._is_end_anchored = text.endswith("$") and not text.endswith("\\$")
        self._characters: list[_Character] = []
        at = 1 if self._is_start_anchored else 0
        end = len(text) - 1 if self._is_end_anchored else len(text)
        while at < end:
            found = _CHARACTER.match(text, at, end)
            if found is None or len(text) > LENGTH_MAX:
                raise _refused(text)
            character, quantifier = found.groups()
            try:
                pattern = re.compile(character, re.S)
            except re.error:
                raise _refused(text) from None
            is_optional = quantifier in ("*", "?")
            is_repeated = quantifier in ("*", "+")
            self._characters.append(_Character(pattern, is_optional, is_repeated))
            at = found.end()

    def matches(self, term: str) -> bool:
        """Return whether ``term`` contains a match for the pattern."""
        if len(term) > TERM_LENGTH_MAX:
            return False
        # A position is the index of the pattern's next element. `last` means a complete match.
        last = len(self._characters)
        positions = self._with_optional_skipped({0})
        for character in term:
            if last in positions and not self._is_end_anchored:
                return True
            # Unless the pattern is anchored, a new match may begin at the next character.
            following = set() if self._is_start_anchored else {0}
            for position in positions:
                if position < last and self._characters[position].pattern.fullmatch(character):
                    following.add(position + 1)
                    if self._characters[position].is_repeated:
                        following.add(position)
            positions = self._with_optional_skipped(following)
        return last in positions

    def _with_optional_skipped(self, positions: set[int]) -> set[int]:
        """Extend ``positions`` with the pattern positions reached by skipping optional elements."""
        for position, character in enumerate(self._characters):
            if character.is_optional and position in positions:
                positions.add(position + 1)
        return positions


def _refused(text: str) -> HttpError:
    return HttpError(
        400,
        f"term_regex={shortened(text)}: at most {LENGTH_MAX} characters, sets such as [a-z], and *,"
        " + and ? after them; no groups, alternatives or counts",
    )
