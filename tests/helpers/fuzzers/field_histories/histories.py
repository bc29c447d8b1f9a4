"""Runs one random history, and compares each replica with the naive model after every step."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from dynamo_py.causality import Record
from dynamo_py.causality.field_changes import split_context
from dynamo_py.causality.field_merge import merged_by_field
from dynamo_py.client.updates.by_field import merges
from dynamo_py.errors import ConditionFailed, QuorumNotMet, UnreadableValue
from fuzzers.field_histories.naive import (
    NaiveEdit,
    NaiveWrite,
    allowed,
    has_removal_one_tick_before,
    visible_edits,
)
from fuzzers.field_histories.replicas import OneKey, result_of
from fuzzers.field_histories.writers import DEFAULTS, GENERATED, LOSSY, WRITERS, Editor, spoil

STEPS = 16
KEY = "k"
FIELDS = ("title", "address", "state", "due", "token", "dueDate", "extra")

Document = dict[str, Any]


class ViolationError(Exception):
    """The store and the model disagree."""


class OpenForm(NamedTuple):
    """A version that a user has opened."""

    reader: Editor
    document: Document
    context: bytes
    known: frozenset[NaiveWrite]
    edits: frozenset[NaiveEdit]
    has_one_model: bool = True
    """Whether all saves of this form are known to have used the model that has opened it."""


class FieldHistory:
    """The writers, replicas and model of one seed."""

    def __init__(self, seed: int) -> None:
        self._random = random = Random(seed)
        self._now_ms = 10**12
        skews_ms = [random.choice((0, 0, -3, 40)) for _ in range(random.choice((1, 2, 2, 3)))]
        self._replicas = [OneKey(random, partial(self._wall_ms, each)) for each in skews_ms]
        self._known = dict.fromkeys(self._replicas, frozenset[NaiveWrite]())
        self._writers = random.sample(WRITERS, random.randint(2, 4))
        self._has_deletes = random.random() < 0.3
        self._forms: list[OpenForm] = []
        self._edits: set[NaiveEdit] = set()
        self._zips = set(DEFAULTS["zip"])
        self.log: list[str] = []
        self.steps: Counter[str] = Counter()

    def _wall_ms(self, skew_ms: int) -> int:
        return self._now_ms + skew_ms

    def run(self) -> str:
        """Return the first violation, or "" if there is none."""
        steps = [self._open] * 3 + [self._save] * 6 + [self._update] * 2 + [self._receive] * 3
        steps += [self._overwrite, *([self._delete] if self._has_deletes else [])]
        # With a low limit, short histories store merges too.
        limit = self._random.choice((2, merges.SIBLINGS_UNMERGED_MAX))
        try:
            with patch.object(merges, "SIBLINGS_UNMERGED_MAX", limit):
                self._step(self._overwrite)
                for _ in range(STEPS):
                    self._step(self._random.choice(steps))
            for other in self._replicas:
                self._merge(other, self._replicas[0])
            self._compare(self._replicas[0])
        except ViolationError as error:
            return str(error)
        return ""

    def _step(self, step: Callable[[OneKey, Editor], None]) -> None:
        self._now_ms += self._random.choice((0, 1, 10))
        replica, writer = self._random.choice(self._replicas), self._random.choice(self._writers)
        self.log.append(f"replica {self._replicas.index(replica)}, {writer.name}:")
        record = replica.record
        step(replica, writer)
        if replica.record is not record:
            self.log.append(f"    now {_stored(replica)}")
            self._compare(replica)

    def _note(self, kind: str, details: object = "") -> None:
        self.steps[kind] += 1
        self.log[-1] += f" {kind} {details}"

    # --- steps ------------------------------------------------------------------------------------

    def _open(self, replica: OneKey, reader: Editor) -> None:
        found = result_of(replica.bucket(reader.codec).get(KEY))
        document = reader.document_of(found.one()) if found else {}
        for value in found.values:
            spoil(value)
        context = found.context.to_bytes()
        if found and self._random.random() < 0.1:  # As if the header had no room for the hashes.
            context, _ = split_context(context)
        known, edits = self._known[replica], self._at(replica)
        self._forms.append(OpenForm(reader, document, context, known, edits))
        self._note("reads", f"form {len(self._forms) - 1}: {document}")

    def _save(self, replica: OneKey, writer: Editor) -> None:
        if not self._forms:
            return self._open(replica, writer)
        form = self._random.choice(self._forms)
        has_hashes = split_context(form.context)[1] is not None
        if not has_hashes or LOSSY in (writer, form.reader) or self._random.random() < 0.5:
            writer = form.reader
        if not form.document and "address" not in writer.editable:
            return None  # Other models could not read such an object.
        has_one_model = form.has_one_model and has_hashes and writer is form.reader
        document, edited = self._edited(form.document, writer)
        try:
            value = writer.value_of(document)
        except UnreadableValue:  # The form lacks a field that this writer requires.
            return None
        details = f"of form {self._forms.index(form)} by {writer.name}: {edited}"
        before, record = _stored(replica), replica.record
        replica.answers_gets = self._random.random() > 0.1
        try:
            done = result_of(replica.bucket(writer.codec).put(KEY, value, context=form.context))
        except (ConditionFailed, QuorumNotMet) as error:
            self._note("rejected puts", f"{details}: {error}")
            if replica.record is not record:
                raise ViolationError("a rejected put has written") from None
            is_plain = has_one_model and replica.answers_gets
            if is_plain and form.known <= self._known[replica] and not self._has_deletes:
                raise ViolationError("a put was rejected without a reason") from None
            return None
        finally:
            could_read, replica.answers_gets = replica.answers_gets, True
        self._note("puts", details)
        if could_read and form.known <= self._known[replica] and not self._has_deletes:
            is_current = form.known == self._known[replica] and "address" in form.document
            self._check_untouched(before, replica, edited, is_current=is_current)
        document = writer.document_of(value)
        spoil(value)
        write = self._written(replica, form.known, form.edits, edited)
        assert write.edits is not None, "a put is no delete"
        known = form.known | {write}
        context = done.context.to_bytes()
        self._forms.append(OpenForm(writer, document, context, known, write.edits, has_one_model))
        return None

    def _update(self, replica: OneKey, writer: Editor) -> None:
        edited: Document = {}
        shown: Document = {}

        def change(old: Any) -> Any:
            shown.update({} if old is None else writer.document_of(old))
            document, changes = self._edited(shown, writer)
            edited.update(changes)
            return writer.value_of(document)

        before, edits, known = _stored(replica), self._at(replica), self._known[replica]
        if before is None and "address" not in writer.editable:
            return  # Other models could not read such an object.
        done = result_of(replica.bucket(writer.codec).update(KEY, change))
        self._note("updates", edited)
        self._check_untouched(before, replica, edited, is_current=True)
        document = writer.document_of(done.value)
        spoil(done.value)
        write = self._written(replica, known, edits, edited)
        assert write.edits is not None, "this update is no delete"
        context = done.context.to_bytes()
        self._forms.append(OpenForm(writer, document, context, known | {write}, write.edits))

    def _overwrite(self, replica: OneKey, _writer: Editor) -> None:
        writer = self._random.choice([each for each in WRITERS if "address" in each.editable])
        self.log[-1] += f" instead {writer.name}"
        value = writer.value_of(self._edited({}, writer)[0])
        result_of(replica.bucket(writer.codec).overwrite(KEY, value))
        document = writer.document_of(value)
        self._note("overwrites", document)
        self._written(replica, self._known[replica], frozenset(), dict.fromkeys(FIELDS) | document)

    def _delete(self, replica: OneKey, writer: Editor) -> None:
        if self._forms:
            form = self._random.choice(self._forms)
            result_of(replica.bucket(writer.codec).delete(KEY, context=form.context))
            self._note("deletes", f"of form {self._forms.index(form)}")
            replica.timestamps.clear()
            self._known[replica] |= form.known | {NaiveWrite(form.known, None)}

    def _receive(self, replica: OneKey, _writer: Editor) -> None:
        other = self._random.choice(self._replicas)
        self._merge(other, replica)
        self._note("exchanges", f"from {self._replicas.index(other)}")

    def _merge(self, source: OneKey, target: OneKey) -> None:
        target.record = target.record.merge(source.record)
        self._known[target] |= self._known[source]

    def _edited(self, shown: Document, writer: Editor) -> tuple[Document, Document]:
        """Return the form that a user submits, and the fields that the user has changed."""
        random, edited = self._random, Document()
        names = {*random.sample(writer.editable, 1), *random.choices(writer.editable, k=1)}
        for name in sorted(names if shown else names | {"title", "address"}):
            content: Any = "e" * random.randint(1, 9) + str(random.getrandbits(20))
            if name == "address":
                content = shown.get(name, {}) | {"city": content}
                if writer.name != "old" and random.random() < 0.5:
                    content["zip"] = f"z{random.getrandbits(20)}"
                    self._zips.add(content["zip"])
            # A default that a model has filled in is no content that the user could remove.
            has_content = name in shown and not _is_default(name, _content(shown[name]))
            is_removed = name in writer.removable and has_content and random.random() < 0.4
            edited[name] = None if is_removed else content
        return {name: each for name, each in (shown | edited).items() if each is not None}, edited

    # --- the model --------------------------------------------------------------------------------

    def _at(self, replica: OneKey) -> frozenset[NaiveEdit]:
        """Return the edits that a read of ``replica`` sees. A missing value has lost all fields."""
        edits = visible_edits(self._known[replica])
        if edits is None:
            time = replica.record.timestamp() + 1
            edits = frozenset(NaiveEdit(time, name, None) for name in FIELDS)
            self._edits |= edits
        return edits

    def _written(
        self,
        replica: OneKey,
        known: frozenset[NaiveWrite],
        earlier: frozenset[NaiveEdit],
        edited: Document,
    ) -> NaiveWrite:
        """Tell the model of a write whose user has ``edited`` the ``shown`` object."""
        timestamp, *merged = replica.timestamps
        replica.timestamps.clear()
        time = max([timestamp, *(each.time + 1 for each in earlier)])
        own = {NaiveEdit(time, name, _content(each)) for name, each in edited.items()}
        self._edits |= own
        write = NaiveWrite(known, earlier | own)
        self._known[replica] |= known | {write}
        if merged:  # The put has also stored the merge, which is a write without edits.
            self._note("stored merges")
            self._known[replica] |= {NaiveWrite(self._known[replica], self._at(replica))}
        return write

    def _compare(self, replica: OneKey) -> None:
        stored, edits = _stored(replica), visible_edits(self._known[replica])
        if stored is None or edits is None:
            if (stored is None) != (edits is None):
                raise ViolationError(f"the value is {stored}, but its edits are {edits}")
            return
        # A put may bring in the edits that another replica had copied from a concurrent write.
        is_exact = not self._has_deletes and all(
            write in self._known[replica] for known in self._known.values() for write in known
        )
        for name in FIELDS:
            content = _content(stored.get(name))
            contents = allowed(name, edits, edits if is_exact else self._edits)
            may_be_absent = None in contents or has_removal_one_tick_before(name, edits)
            if content not in contents and not (may_be_absent and _is_default(name, content)):
                raise ViolationError(f"{name} is {content!r}, but should be one of {contents}")
        if stored.keys() - FIELDS or stored.get("address", {}).get("zip", "") not in self._zips:
            raise ViolationError(f"{stored} has an invented value")

    def _check_untouched(
        self, before: Document | None, replica: OneKey, edited: Document, *, is_current: bool
    ) -> None:
        """Check that a write has changed no stored content but its edits, not even a default."""
        # Either of two edits with the same time may win, and a write may decide that anew.
        times = Counter((each.field, each.time) for each in self._edits)
        tied = {name for (name, _), count in times.items() if count > 1}
        now = dict(_parts(_stored(replica) or {}))
        for path, content in _parts(before or {}):
            is_edited = path[0] in edited
            # In an edited address, the zip stays unless the user has set it or had an older one.
            if is_edited and path[1:] == ("zip",) and is_current:
                is_edited = edited["address"].get("zip", content) != content
            if not (is_edited or path[0] in tied) and now.get(path) != content:
                raise ViolationError(f"{path} was not edited, but is {now.get(path)!r}")


def _stored(replica: OneKey) -> Document | None:
    """Return the merged object as a reader without a model sees it."""
    return _merged(replica.record)


@lru_cache(8)
def _merged(record: Record) -> Document | None:
    merged = merged_by_field(record.values(0))
    return json.loads(merged[0].value or b"") if merged else None


def _content(content: Any) -> str | None:
    """Identify the content of a field. Every edit of an address has a new city."""
    text: str | None = content["city"] if isinstance(content, dict) else content
    return text


def _is_default(name: str, content: str | None) -> bool:
    is_generated = name == "token" and (content or "").startswith(GENERATED)
    return is_generated or content in DEFAULTS.get(name, ())


def _parts(document: Document) -> Iterator[tuple[tuple[str, ...], str]]:
    for name, content in document.items():
        if isinstance(content, dict):
            yield from (((name, inner), each) for inner, each in content.items())
        else:
            yield (name,), content
