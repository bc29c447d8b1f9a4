"""Regular expressions for ``term_regex``, matched in a time that grows with the term alone.

Python's own ones take exponential time for some expressions: whoever sends one would hold the
event loop. So these have no groups, alternatives or counts. What is left is a sequence of
characters, each of which may be optional or repeated, and all ways through it are followed at once
(Thompson 1968).
"""

from __future__ import annotations

import re
from typing import NamedTuple

from dynamo_py.http.protocol.exchange import HttpError

LENGTH_MAX = 50
TERM_LENGTH_MAX = 256
"""Longer terms are not found."""
_CHARACTER = re.compile(r"(\\[\WdDwWsS]|\[\^?\]?[^\]]*\]|[^\\\[\](){}|*+?^$])([*+?]?)\??", re.S)


class _Character(NamedTuple):
    """One character of an expression, or one of several."""

    pattern: re.Pattern[str]
    is_optional: bool
    is_repeated: bool


class TermRegex:
    """An expression; `matches` looks for it anywhere in a term."""

    def __init__(self, text: str) -> None:
        """Raises `HttpError` 400 for what is none, or is not offered."""
        self._begins = text.startswith("^")
        self._ends = text.endswith("$") and not text.endswith("\\$")
        self._characters: list[_Character] = []
        at, end = int(self._begins), len(text) - self._ends
        while at < end:
            found = _CHARACTER.match(text, at, end)
            if found is None or len(text) > LENGTH_MAX:
                raise _refused(text)
            character, count = found.groups()
            try:
                pattern = re.compile(character, re.S)
            except re.error:
                raise _refused(text) from None
            self._characters.append(_Character(pattern, count in ("*", "?"), count in ("*", "+")))
            at = found.end()

    def matches(self, term: str) -> bool:
        """Whether the expression is found in ``term``."""
        if len(term) > TERM_LENGTH_MAX:
            return False
        last = len(self._characters)
        places = self._reached({0})
        for character in term:
            if last in places and not self._ends:
                return True
            following = set() if self._begins else {0}
            for place in places:
                if place < last and self._characters[place].pattern.fullmatch(character):
                    following.add(place + 1)
                    if self._characters[place].is_repeated:
                        following.add(place)
            places = self._reached(following)
        return last in places

    def _reached(self, places: set[int]) -> set[int]:
        """``places``, and those that follow where characters are optional."""
        for place, character in enumerate(self._characters):
            if character.is_optional and place in places:
                places.add(place + 1)
        return places


def _refused(text: str) -> HttpError:
    return HttpError(
        400,
        f"term_regex={text[:80]}: at most {LENGTH_MAX} characters, sets such as [a-z], and *, + and"
        " ? after them; no groups, alternatives or counts",
    )
