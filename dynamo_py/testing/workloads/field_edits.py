"""A workload in which clients edit single fields of shared objects, with ``resolver="fields"``."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from itertools import count

from dynamo_py.client.results import Context, Stored, Updated
from dynamo_py.config import BY_FIELD
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.fields import FieldEdit, check_fields
from dynamo_py.testing.workloads.workload import TIMEOUT_S, Client, FinalReader, Workload

BY_FIELD_BUCKET = "field edits"
"""The bucket of this workload, whose values the final read merges by field."""
EDITS_PER_KEY = 16
"""Number of edits after which clients move on to a new key, so that a wrong merge remains."""
NAMES = "abcde"
REMOVALS_SHARE = 0.25

Fields = dict[str, int]


class FieldEdits(Workload):
    """Changes or removes one field at a time, with an update or by saving a form.

    A form is the result of any earlier read or write of the key, so it is often stale.
    """

    def __init__(self) -> None:
        super().__init__(BY_FIELD_BUCKET)
        self._numbers = count()
        self._edits: defaultdict[str, list[FieldEdit]] = defaultdict(list)
        self._forms: defaultdict[str, list[tuple[Fields, Context]]] = defaultdict(list)
        self._final: dict[str, Fields] = {}

    async def step(self, client: Client) -> None:
        """Edit one field of the current key."""
        number = next(self._numbers)
        key = f"object-{number // EDITS_PER_KEY}"
        edit = FieldEdit(client.random.choice(NAMES), number)
        self._edits[key].append(edit)
        await self.settle(self._write(client, key, edit), partial(setattr, edit, "outcome"))

    async def _write(self, client: Client, key: str, edit: FieldEdit) -> Stored:
        """Apply ``edit`` with `update`, or with a put that is based on a new or an earlier form.

        A *form* is a value with its context, like a web form that a user has loaded and saves
        later. Each result is kept as another form.
        """
        bucket = client.store.bucket(self.name, codec="json", resolver=BY_FIELD)
        number = edit.written
        removes = client.random.random() < REMOVALS_SHARE

        def change(old: Fields | None) -> Fields:
            """Return the edited object, and record in ``edit`` what this attempt changes."""
            new = dict(old or {})
            edit.replaced = new.pop(edit.name, None)
            # An absent field cannot be removed, so it is written instead.
            is_removal = removes and edit.replaced is not None
            edit.written = None if is_removal else number
            if edit.written is not None:
                new[edit.name] = edit.written
            return new

        forms = self._forms[key]
        way = client.random.choice(("update", "new form", "any form"))
        if way == "update":
            updated: Updated = await bucket.update(key, change, timeout=TIMEOUT_S)
            forms.append((updated.value, updated.context))
            return updated
        if way == "new form" or not forms:
            found = await bucket.get(key, timeout=TIMEOUT_S)
            forms.append((found.one({}), found.context))
        shown, context = forms[-1] if way == "new form" else client.random.choice(forms)
        value = change(shown)
        done = await bucket.put(key, value, context=context, timeout=TIMEOUT_S)
        forms.append((value, done.context))
        return done

    async def read_final(self, read: FinalReader) -> None:
        """Read the merged value of each object."""
        for key in self._edits:
            found = await read(self.name, key)
            self._final[key] = json.loads(found.one(b"{}"))

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for edits that were lost, and for contents that came back."""
        return sorted(
            f"{self.name}: {key}: {line}"
            for key, final in self._final.items()
            for line in check_fields(self._edits[key], final, is_lossless=is_lossless)
        )
