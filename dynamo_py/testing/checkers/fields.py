"""Checks objects that are merged by field against the history of their edits.

The check needs no clocks. Each edit writes a unique number to one field, or removes the field, and
records the number that it has replaced. The final content of a field must come from an edit that
may have been applied, and that no acknowledged edit has replaced, directly or indirectly.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from dynamo_py.testing.history import Outcome


@dataclass(slots=True)
class FieldEdit:
    """One change of one field. None stands for an absent field."""

    name: str
    written: int | None
    replaced: int | None = None
    outcome: Outcome = Outcome.UNKNOWN


def check_fields(
    edits: Sequence[FieldEdit], final: Mapping[str, int], *, is_lossless: bool
) -> Iterator[str]:
    """Yield the violations in the ``final`` value of one object.

    A field's *content* is the number that an edit wrote, or None if the field is absent. If
    ``is_lossless`` is false, the run may have lost acknowledged edits, so only contents that no
    edit wrote are violations.
    """
    for name in sorted({*final, *(each.name for each in edits)}):
        maybe_applied = [
            e for e in edits if e.name == name and e.outcome is not Outcome.NOT_APPLIED
        ]
        acknowledged = [
            e for e in maybe_applied if e.outcome is Outcome.ACKNOWLEDGED and is_lossless
        ]
        # Maps the content that each edit wrote to the content that it replaced.
        parents = {each.written: each.replaced for each in maybe_applied}
        content = final.get(name)
        if content is None:
            # A removal is an edit that writes None.
            may_be_removed = None in parents
            if acknowledged and not may_be_removed:
                yield f"the field {name} is lost, although no edit has removed it"
        elif content not in parents:
            yield f"the field {name} is {content}, which no applied edit has written"
        elif any(content in _ancestors(each, parents) for each in acknowledged):
            yield f"the field {name} is {content} again, which an acknowledged edit has replaced"


def _ancestors(edit: FieldEdit, parents: Mapping[int | None, int | None]) -> set[int]:
    """Return the contents that ``edit`` has replaced, directly or indirectly."""
    ancestors = set()
    content = edit.replaced
    while content is not None and content not in ancestors:
        ancestors.add(content)
        content = parents.get(content)
    return ancestors
