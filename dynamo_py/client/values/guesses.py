"""Warns if an update may have given a copy the unknown fields of the wrong object.

A copy could come from any object with the same *look*, which is its id and its strings. The object
may be stored in any list or sibling, or it may be new, and so have no unknown fields. The choice
matters only if the unknown fields of these candidates differ.

Most such guesses are right, so a process logs only the first for each model.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from dynamo_py.client.values.replacements import ID, texts_of
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.client.values.unknown_fields")

MODELS_MAX = 4096
"""Maximum number of models for which a process remembers whether it has logged a guess."""


class Candidate(NamedTuple):
    """A stored or new object from which a copy could come."""

    known: dict[str, Any]
    """The fields that the model knows, except for those that it generates on every read."""
    unknown: frozenset[tuple[str, bytes]] = frozenset()
    """The name and the JSON of each unknown field."""
    is_copied: bool = False
    """Whether the object was matched by content or with an edited copy, and not by identity."""

    def look(self) -> Hashable:
        # Without strings, the names of the fields at least tell different classes apart.
        texts: Hashable = texts_of(self.known) or tuple(sorted(self.known))
        return msgspec.json.encode(self.known.get(ID)), texts


def guessed_fields(siblings: Iterable[Sequence[Candidate]]) -> set[str]:
    """Return the names of the unknown fields that depend on the choice of a candidate."""
    choices: defaultdict[Hashable, set[frozenset[tuple[str, bytes]]]] = defaultdict(set)
    guessed = set()
    for candidates in siblings:
        looks = [each.look() for each in candidates]
        counts = Counter(looks)
        for candidate, look in zip(candidates, looks, strict=True):
            choices[look].add(candidate.unknown)
            is_identified = candidate.known.get(ID) is not None and counts[look] == 1
            if candidate.is_copied and not is_identified:
                guessed.add(look)
    unclear = [choices[look] for look in guessed if len(choices[look]) > 1]
    return {name for choice in unclear for unknown in choice for name, _ in unknown}


class GuessLog:
    """Logs the first guess for one model."""

    def __init__(self, model: str) -> None:
        self._model = model
        self._has_logged = False

    def check(self, guessed: Callable[[], set[str]]) -> None:
        """Log the names that ``guessed`` returns, if any. After that, skip the costly call."""
        if not self._has_logged and (names := guessed()):
            self._has_logged = True
            log.warning(
                "an update had to guess which stored object a new object comes from, so fields that"
                " its model does not know may be missing or on the wrong object: edit objects in"
                " place, or give them an id field. This is logged once for each model",
                model=self._model,
                fields=",".join(sorted(names)),
            )


guess_log = lru_cache(MODELS_MAX)(GuessLog)
"""Returns the `GuessLog` for the full name of a model."""
