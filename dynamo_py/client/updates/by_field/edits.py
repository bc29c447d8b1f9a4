"""Turns a writer's value into the changes of single fields.

A stored field changes only if a writer has changed it. A codec, however, shows its own view of an
object: it omits unknown fields, fills in defaults, and rounds or normalizes contents. A write that
stored this view would change fields that its user has not touched. So each field is one of these:

| the writer's value, compared with the baseline | the write stores |
|---|---|
| differs | the writer's text, dated by this write |
| is the same | the stored text, with its time, unless it is a computed field |
| was not shown, and is absent or a default | the stored text, with its time |
| is a default that is not stored yet | the writer's text, with the time of the field's absence |

If it is impossible to tell which row applies, the write is rejected.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from dynamo_py.causality.field_changes import (
    Baseline,
    Digests,
    FieldChange,
    changed_fields,
    recorded_change,
)
from dynamo_py.causality.field_merge import Members, mark_of, members_of, object_of
from dynamo_py.causality.field_times import (
    THIS_WRITE,
    FieldTimes,
    all_changed_at,
    field_id,
)
from dynamo_py.causality.hlc import later
from dynamo_py.client.results import Context, Stored
from dynamo_py.client.updates.by_field.model_fields import fields_of_model
from dynamo_py.client.updates.by_field.notes import (
    ADDS_FIELDS,
    HIDES_CONTENT,
    added_count,
    generated_inside_note,
    generated_note,
    noted,
)
from dynamo_py.client.updates.by_field.reads import (
    StoredVersion,
    digests_as_read,
    digests_of_own,
    digests_of_stored,
    in_own_form,
)
from dynamo_py.client.values.codecs import Codec
from dynamo_py.client.values.defaults import (
    Origin,
    fields_with_defaults,
    origins_of,
    records_passed_fields,
)
from dynamo_py.client.values.exact_numbers import keep_digits
from dynamo_py.errors import ConditionFailed, UnreadableValue
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.client.updates.by_field.edits")

DEFAULT_CHECKS_MAX = 64
"""Maximum number of new fields for which a creation also checks the required ones, which a
validator may have filled in. Each required field costs about two attempts to decode the value."""
READ_AGAIN = "read the key again, and repeat the edit"

Prepared = tuple[bytes, FieldChange | None]
"""The data to write, and the record of its changes."""


class _Inspected(NamedTuple):
    """A stored version, and the way in which the writer's codec reads it."""

    members: Members
    mark: bytes
    times: FieldTimes
    as_stored: Digests
    as_read: Digests
    varying: set[bytes]
    """The fields that read differently every time, because they have a generated default."""


def _inspected(stored: StoredVersion, codec: Codec) -> _Inspected:
    """Raises `UnreadableValue` if the codec rejects ``stored``."""
    data = stored.data
    as_read = digests_as_read(codec, codec.decode(data), data) or {}
    varying = changed_fields(as_read, digests_of_stored(codec, data) or {})
    as_stored = codec.stored_digests(data) or {}
    members = members_of(data) or {}
    return _Inspected(members, mark_of(data), stored.times, as_stored, as_read, varying)


class ValueEdit:
    """The difference between the object that a writer has read and the object that it writes."""

    def __init__(
        self, codec: Codec, before: Baseline, value: Any, data: bytes, digests: Digests
    ) -> None:
        """``codec`` encodes ``value`` as the JSON object ``data``, which has these ``digests``."""
        self._codec, self._before, self._data, self._digests = codec, before, data, digests
        self._model = fields_of_model(codec.model)
        self._members = members_of(data) or {}
        self._knows_passed_fields = records_passed_fields(value)
        self._is_creation = not before.digests and not before.has_note(HIDES_CONTENT)
        self._unset = self._defaults_among_new_fields(value)
        """The fields whose stored content the writer has not seen, and that have a default."""
        self._unknown = self._model.unknown_among(before.digests.keys() - digests.keys())
        """The fields of the baseline that the value lacks because its model does."""
        differing = changed_fields(before.digests, digests)
        self._changed = differing - self._unset.keys() - self._unknown

    def _defaults_among_new_fields(self, value: Any) -> dict[bytes, Origin]:
        model, codec, data, digests = self._model, self._codec, self._data, self._digests
        ids = {name: field_id(name) for name in self._members}
        new = [
            name
            for name, each in ids.items()
            if self._is_unseen(each) and (each in model.declared or not model.is_open)
        ]
        if self._is_creation and len(new) > DEFAULT_CHECKS_MAX:
            optional = fields_with_defaults(value)
            new = [name for name in new if name in optional]
        origins = origins_of(codec, value, data, digests, new) if new else {}
        # A creator has seen that there is nothing to keep, so a doubt is no reason to reject it.
        chosen = (Origin.SET, Origin.DOUBTFUL) if self._is_creation else (Origin.SET,)
        return {ids[name]: origin for name, origin in origins.items() if origin not in chosen}

    def _is_unseen(self, field: bytes) -> bool:
        """Return whether the writer's content for a field cannot stem from a stored content."""
        if field not in self._before.digests:
            return True
        is_same = self._before.digests[field] == self._digests.get(field)
        return not is_same and self._before.has_note(generated_note(field))

    @property
    def needs_stored(self) -> bool:
        """Whether the version that was read may have content that the writer's value lacks."""
        before, model = self._before, self._model
        if self._is_creation:
            return False
        if before.has_note(HIDES_CONTENT) or not all(map(before.has_note, model.nested.values())):
            return True
        # The writer's model may differ from the reader's. Release 0.5 also adds no notes.
        notes = {ADDS_FIELDS, *model.nested.values(), *map(generated_inside_note, self._digests)}
        listed = {*before.times.by_id, *before.digests} - notes
        unknown = model.unknown_among(listed - self._digests.keys())
        is_in_doubt = Origin.DOUBTFUL in self._unset.values()
        return is_in_doubt or bool(unknown or listed & self._unset.keys())

    @property
    def has_defaults(self) -> bool:
        """Whether the value has defaults in fields that the version that was read did not store."""
        return bool(self._unset) or self._before.has_note(ADDS_FIELDS)

    @property
    def prefers_stored(self) -> bool:
        """Whether other writers may have added content since the read that a write should keep."""
        return self.has_defaults or (bool(self._model.nested) and not self._is_creation)

    def alone(self) -> Prepared:
        """Return the write that takes nothing from the store. `needs_stored` must be False."""
        return self._recorded(self._before.times, self._changed, self._data, {})

    def applied_to(self, stored: StoredVersion, *, is_update: bool = False) -> Prepared:
        """Return the write that keeps the ``stored`` text of every field that has not changed.

        The times of ``stored`` must descend from those of the baseline. Raises `ConditionFailed` if
        it is impossible to tell which fields have changed, and `UnreadableValue` if the model
        rejects the stored fields.
        """
        found = _inspected(stored, self._codec)
        changed = self._changes_of(found, is_update=is_update)
        changed |= self._revealed(found, changed)
        copied: dict[str, bytes | None] = {}  # None stands for a field that was removed.
        outdated, times = {}, dict(stored.times.by_id)
        for name in self._members | found.members:
            field = field_id(name)
            if field in changed or (field in self._model.computed and name in self._members):
                continue
            if self._is_shown(name) and not self._is_current(field, found):
                outdated[field] = self._before.times.of(field)  # Another writer has changed it.
                copied[name] = found.members.get(name)
            elif not self._may_use_own_text(name, found):
                copied[name] = found.members.get(name)
            elif is_update and name not in found.members:
                # An update returns the defaults that it stores, so they must beat a form's.
                times[field] = later(0, stored.times.of(field))
        current = found.as_read
        try:
            data = self._with_copies(stored, copied, current)
        except UnreadableValue:
            # The model rejects the merge with the other writer's edit, so store a valid sibling.
            copied = {name: text for name, text in copied.items() if field_id(name) not in outdated}
            data, times = self._with_copies(stored, copied, current), times | outdated
        left_out = {name for name, text in copied.items() if text} - (members_of(data) or {}).keys()
        changed |= set(map(field_id, left_out))
        return self._recorded(stored.times._replace(by_id=times), changed, data, outdated)

    def _is_shown(self, name: str) -> bool:
        """Return whether both the baseline and the writer's value have a field."""
        return name in self._members and field_id(name) in self._before.digests

    def _is_current(self, field: bytes, found: _Inspected) -> bool:
        """Return whether no other writer has changed a field since the baseline."""
        return found.times.of(field) == self._before.times.of(field)

    def _may_use_own_text(self, name: str, found: _Inspected) -> bool:
        """Return whether the writer's text for an unchanged field loses no stored content."""
        field = field_id(name)
        if not self._is_shown(name):
            return name not in found.members
        if name not in found.members:
            # The model may take it from stored content that has changed, such as its old name.
            return field in found.varying or found.as_read.get(field) == self._digests[field]
        if found.as_stored.get(field) == self._digests[field]:
            return True
        # Nested defaults may be added, but nothing may be altered.
        is_nested = self._model.note_of(field) is not None
        return is_nested and bool(added_count(self._members[name], found.members[name]))

    def _revealed(self, found: _Inspected, changed: set[bytes]) -> set[bytes]:
        """Return the unchanged fields whose stored text would read differently beside the changes.

        For example, a validator may hide the assignee of a closed task. A writer who reopens the
        task has passed an empty assignee, and must not get the hidden one.
        """
        altered = {
            name: text
            for name, text in found.members.items()
            if self._is_shown(name)
            and (field := field_id(name)) not in changed
            and field not in found.varying
            and self._is_current(field, found)
            and found.as_stored.get(field) != found.as_read.get(field) == self._digests[field]
        }
        if not altered or found.mark not in (b"", mark_of(self._data)):
            return set()
        combined = object_of(self._members | altered, mark_of(self._data))
        as_read = digests_of_stored(self._codec, combined) or self._digests
        return {each for each in map(field_id, altered) if as_read.get(each) != self._digests[each]}

    def _changes_of(self, found: _Inspected, *, is_update: bool) -> set[bytes]:
        """Return the changed fields. Raises `ConditionFailed` if a field is in doubt."""
        # The model shows such a field after all, under a name that it does not declare.
        changed = self._changed | (self._unknown & found.as_read.keys())
        for name in self._members:
            field = field_id(name)
            if field in self._unset and self._replaces_unseen(name, found, is_update=is_update):
                changed.add(field)
            elif field in changed and self._is_shown(name) and not self._is_edited(name, found):
                changed.remove(field)
        return changed

    def _replaces_unseen(self, name: str, found: _Inspected, *, is_update: bool) -> bool:
        """Return whether a field that may have only its default counts as changed."""
        field = field_id(name)
        origin, differs = self._unset[field], found.as_read.get(field) != self._digests[field]
        would_replace = name in found.members and differs and not self._is_creation
        if origin is Origin.GENERATED and would_replace and not self._knows_passed_fields:
            log.warning("a write keeps a stored field, because yours looks generated", field=name)
        if not (origin is Origin.DOUBTFUL or (origin is Origin.PASSED and would_replace)):
            return False
        # The writer has seen all that is stored of the field, which may be nothing.
        if is_update or found.as_stored.get(field) in (None, self._before.digests.get(field)):
            return True
        if differs:
            raise cannot_tell(f"your read lacked the field {name!r}, which has a default")
        return False

    def _is_edited(self, name: str, found: _Inspected) -> bool:
        """Return whether a field differs by an edit, and not only by its nested classes."""
        field, before = field_id(name), self._before
        seen, as_read = before.digests[field], found.as_read.get(field)
        has_others = field not in found.varying and as_read != seen
        if has_others and before.has_note(generated_inside_note(field)):
            raise cannot_tell(f"your read had generated defaults inside the field {name!r}")
        is_current = self._is_current(field, found)
        if (note := self._model.note_of(field)) is not None:
            may_differ_by_class = not before.has_note(note)
        else:  # A writer without a model may have a value from which a model has omitted parts.
            is_nested = b"{" in found.members.get(name, b"")
            may_differ_by_class = self._codec.model is None and is_current and is_nested
        if not may_differ_by_class:
            return True
        if is_current and as_read == self._digests[field]:
            return False
        # The difference is an edit only if the reader has seen all that the writer sees.
        if is_current and seen in (as_read, found.as_stored.get(field)):
            return True
        raise cannot_tell(
            f"the field {name!r} was not read with this version of its class, or was read by an"
            " older release"
        )

    def _with_copies(
        self, stored: StoredVersion, copied: Mapping[str, bytes | None], current: Digests
    ) -> bytes:
        """Return the writer's data with the ``copied`` fields, or without those that are None.

        Raises `UnreadableValue` if the model rejects the combination.
        """
        texts = {name: text for name, text in copied.items() if text is not None}
        members, mark = self._members | texts, mark_of(stored.data)
        if self._codec.model is not None:
            members, mark = self._in_one_form(stored, texts, current)
        kept = {name: text for name, text in members.items() if copied.get(name, text) is not None}
        data = object_of(kept, mark)
        self._codec.decode(data)
        return data

    def _in_one_form(
        self, stored: StoredVersion, copied: Members, current: Digests
    ) -> tuple[Members, bytes]:
        """Return a model's fields with the ``copied`` ones, and the mark of their common form."""
        codec = self._codec
        assert codec.keep_unknown is not None, "every model has this function"
        known = {name: text for name, text in copied.items() if field_id(name) in current}
        converted = in_own_form(codec, stored.data) or known
        members = self._members | {name: converted[name] for name in known}
        data = object_of(members, mark_of(self._data))
        codec.decode(data)
        # This adds the unknown fields, also within the nested objects that have changed.
        data = codec.keep_unknown(data, stored.sources)
        members, mark = members_of(data) or {}, mark_of(data)
        # The conversion may have rounded or normalized a text, so undo it if the forms allow that.
        if len(stored.sources) == 1 and mark_of(stored.data) in (b"", mark):
            members |= known
        for name, text in copied.items():
            if name not in members and self._is_ignored({name: text}, members, mark):
                members[name] = text
        return members, mark

    def _is_ignored(self, field: Members, others: Members, mark: bytes) -> bool:
        """Return whether the model reads the ``others`` alike if the unknown ``field`` is added.

        It does not if that is the old name of a field which the writer has cleared. Contents that
        differ on every read, such as the current time from a validator, are left aside.
        """
        objects = (object_of(each, mark) for each in (others, others | field, others))
        first, extended, second = (digests_of_stored(self._codec, each) or {} for each in objects)
        return changed_fields(first, extended) <= changed_fields(first, second)

    def _recorded(
        self, times: FieldTimes, changed: set[bytes], data: bytes, outdated: Mapping[bytes, int]
    ) -> Prepared:
        """Record the write of ``data``. The writer has older contents of ``outdated`` fields."""
        change = recorded_change(times, changed, self._digests, data)
        written = change.result.times
        result = Baseline(written._replace(by_id={**written.by_id, **outdated}), self._digests)
        untouched = self._digests.keys() - changed
        notes = [
            note
            for each in untouched
            for note in (generated_note(each), generated_inside_note(each))
            if self._before.has_note(note)
        ]
        if not self._is_creation:
            # The writer's next value may be a new instance, with other results of these defaults.
            generated = (each for each in untouched if self._unset.get(each) is Origin.GENERATED)
            notes += map(generated_note, generated)
        if outdated and self._before.has_note(HIDES_CONTENT):
            notes.append(HIDES_CONTENT)
        stored = self._digests if data is self._data and self._codec.model is not None else None
        result = result.with_notes(notes)
        result = noted(result, self._codec, data, outdated=outdated, stored=stored)
        return data, change._replace(result=result)


def edit_of(codec: Codec, before: Baseline, value: Any, data: bytes) -> ValueEdit | None:
    """Compare ``value``, encoded as ``data``, with a baseline. Return None if it is no object."""
    if members_of(data) is None or (digests := digests_of_own(codec)(data)) is None:
        return None
    return ValueEdit(codec, before, value, data, digests)


def prepared_update(
    codec: Codec, before: Baseline, stored: StoredVersion | None, value: Any, data: bytes
) -> Prepared:
    """Prepare the write of an update that has read ``stored``, whose baseline is ``before``."""
    if stored and codec.model is None and codec.name == "json":
        data = keep_digits(data, [stored.data])  # A changed field may contain unchanged numbers.
    edit = edit_of(codec, before, value, data)
    if edit and stored and (edit.needs_stored or edit.has_defaults or mark_of(stored.data)):
        return edit.applied_to(stored, is_update=True)
    return edit.alone() if edit else (data, None)


def cannot_tell(reason: str) -> ConditionFailed:
    """Return the error for a write that might undo another writer's edit."""
    return ConditionFailed(
        f"cannot tell which fields you have edited, because {reason}: {READ_AGAIN}"
    )


def with_replacement(done: Stored, codec: Codec, data: bytes) -> Stored:
    """Like `with_change`, for a write of ``data`` that counts as a change of every field.

    Readers treat a value without a record of its changes in that way, so no record was sent.
    """
    if (digests := digests_of_own(codec)(data)) is None:
        return done
    times = all_changed_at(THIS_WRITE, digests)._replace(latest=0)
    return with_change(done, FieldChange({}, noted(Baseline(times, digests), codec, data)))


def with_change(done: Stored, change: FieldChange | None) -> Stored:
    """Return the result of a write, with a context from which the next write can start."""
    if change is None:
        return done
    return replace(done, context=Context(change.context_after(done.context.data)))
