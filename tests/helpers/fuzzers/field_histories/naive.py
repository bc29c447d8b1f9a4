"""The naive model: every write keeps the set of all edits on which it is based.

An *edit* sets or removes one field at one time. A read sees the edits of all writes that its
replica knows and that no delete has seen. The latest edit of a field determines its content.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple


class NaiveEdit(NamedTuple):
    """A change of one field. The content is None for a removal."""

    time: int
    field: str
    content: str | None


@dataclass(frozen=True, eq=False)
class NaiveWrite:
    """A put or a delete that a replica has acknowledged."""

    seen: frozenset[NaiveWrite]
    """All writes that its writer knew of."""
    edits: frozenset[NaiveEdit] | None
    """Its own edits and those of the version that it is based on, or None for a delete."""


def visible_edits(known: Iterable[NaiveWrite]) -> frozenset[NaiveEdit] | None:
    """Return the edits that a reader sees who knows these writes, or None if there is no value."""
    deleted = {each for write in known if write.edits is None for each in write.seen}
    alive = [each.edits for each in known if each.edits is not None and each not in deleted]
    return frozenset().union(*alive) if alive else None


def allowed(
    field: str, required: Iterable[NaiveEdit], possible: Iterable[NaiveEdit]
) -> set[str | None]:
    """Return the contents that ``field`` may have after the ``required`` edits.

    A write that keeps unknown fields copies edits that its writer has not seen. These can outlive a
    delete, so the later ones among the ``possible`` edits are allowed too.
    """
    time = max(each.time for each in required if each.field == field)
    return {each.content for each in possible if each.field == field and each.time >= time}


def has_removal_one_tick_before(field: str, edits: frozenset[NaiveEdit]) -> bool:
    """Return whether the field's latest edit ties with a default that follows a removal."""
    time = max(each.time for each in edits if each.field == field)
    return NaiveEdit(time - 1, field, None) in edits
