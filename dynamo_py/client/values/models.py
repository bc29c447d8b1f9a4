"""The codec of a typed bucket, which stores instances of a model as plain JSON.

Every write decodes its own result and compares it with the instance. This one check rejects values
of the wrong type, invalid mutations, and anything that the library would drop or mask, such as the
fields of a subclass or a pydantic secret.

A value's *form* is the way in which a library stores bytes and durations, and a *mark* at the end
of the JSON records it (see `stored_forms`). An *unknown* field is a stored field that the model
does not declare.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from dataclasses import MISSING, fields, is_dataclass
from functools import lru_cache, partial
from typing import Any

from dynamo_py.causality.field_changes import Digests, digests_of
from dynamo_py.client.values.array_structs import warn_of_longer_arrays
from dynamo_py.client.values.codecs import Codec, KeepUnknown, refuse_non_value
from dynamo_py.client.values.converters import Converter, Converters, explain
from dynamo_py.client.values.differences import (
    are_alike,
    fill_in_defaults,
    first_difference,
    opaque_states,
    unordered,
)
from dynamo_py.client.values.origins import Origins, leaf_classes
from dynamo_py.client.values.pickling import model_recipe, prepare_classes
from dynamo_py.client.values.set_order import with_sorted_sets
from dynamo_py.client.values.shapes import shape_of
from dynamo_py.client.values.stored_forms import Form, merged_form, warn_if_misread, with_mark
from dynamo_py.client.values.unknown_fields import Moves, with_unknown_fields
from dynamo_py.errors import InvalidRequest, UnreadableValue
from dynamo_py.runtime.observability.printable import excerpt

MODELS_CACHED_MAX = 512
"""Maximum number of models whose codecs are cached. Building a codec can take milliseconds, and
programs call `Store.bucket` for every request."""


def model_codec(model: object) -> Codec:
    """Return the codec for ``model``. Raises `InvalidRequest` if no library can convert it."""
    try:
        return _cached_codec(model)
    except TypeError:  # It is not hashable.
        return _new_codec(model)


def _new_codec(model: object) -> Codec:
    """Build the codec for ``model``, without the cache."""
    typed, recipe = _Model(model), partial(model_recipe, model_codec, model)
    return Codec(
        "json",
        typed.encode,
        typed.decode,
        typed.keep_unknown,
        model,
        typed.are_same,
        recipe,
        typed.mark,
        typed.digests,
        typed.stored_digests,
        typed.keep_unknown_of_edit,
        leaf_classes(shape_of(model)),
        typed.shows,
    )


_cached_codec = lru_cache(MODELS_CACHED_MAX)(_new_codec)


class _Model:
    """Converts the instances of one model, and translates its library's errors."""

    def __init__(self, model: object) -> None:
        self._name = model.__name__ if isinstance(model, type) else excerpt(model)
        self._full_name = repr(model) if isinstance(model, type) else self._name
        try:
            self._converters = Converters(model)
            prepare_classes(model)
        except Exception as error:
            # msgspec raises a bare `KeyError` for an ``attr.ib()`` without an annotation.
            reason = f"field {error} has no annotation" if type(error) is KeyError else error
            raise InvalidRequest(f"model: cannot use {self._name}: {reason}") from error
        self._dump, self._load = self._converters.own.dump, self._converters.loader()
        self.mark = self._converters.mark
        self._shape = shape = shape_of(model)
        self._aliases = shape.aliases()
        misread = self._converters.misread_form()
        self._misread_mark = misread.value if misread else None
        """The mark of the values whose bytes the model may misread, until it has warned of that."""
        self._has_arrays = any(each.is_array_struct for each in shape.all_shapes())
        has_sets = any(each.is_a(AbstractSet) for each in shape.all_shapes())
        self._sort_sets = partial(with_sorted_sets, [shape]) if has_sets else None
        # Whether any dataclass in the model has a default, which `_complete` has to fill in.
        self._has_class_defaults = any(
            field.default is not MISSING
            for each in shape.all_shapes()
            if is_dataclass(each.kind)
            for field in fields(each.kind)
        )

    def _complete(self, read: Any) -> Any:
        """Prepare a decoded instance for encoding, so that its JSON has all of its fields."""
        if self._has_class_defaults:
            fill_in_defaults(read)
        return read

    def decode(self, data: bytes) -> Any:
        try:
            value = self._load(data)
        except Exception as error:  # A validator may raise anything.
            field, reason = explain(error)
            text = f"does not fit {self._name}: {_about(field, reason)}"
            raise UnreadableValue(text, field=field) from error
        if data[-3:-1] == self._misread_mark and warn_if_misread(self._name, value, data):
            self._misread_mark = None
        return value

    def encode(self, value: Any) -> bytes:
        refuse_non_value(value)
        return with_mark(self._checked(value, self._converters.own), self.mark)

    def _checked(self, value: Any, converter: Converter) -> bytes:
        """Encode ``value``. Raises `InvalidRequest` unless a read would return the same data."""
        dump, load = converter
        try:
            read = load(dump(value))
            difference = first_difference(value, read)
            # Store the instance that was read back, so that indexes see the same values as readers.
            # The caller's instance may hold an outdated cached computed field, or an int in place
            # of a `Decimal`.
            data = dump(self._complete(read))
        except Exception as error:
            raise self._rejection(value, *explain(error)) from error
        if difference is not None:
            raise self._rejection(value, *difference)
        return data

    def _rejection(self, value: Any, field: str, reason: str) -> InvalidRequest:
        if "invalid utf-8" in reason:
            reason += ". pydantic stores bytes as text: declare the field as pydantic.Base64Bytes"
        return InvalidRequest(
            f"cannot store this {type(value).__name__} in a bucket of {self._name}:"
            f" {_about(field, reason)}"
        )

    def keep_unknown_of_edit(self, origins: Origins, value: Any) -> KeepUnknown:
        """Return `keep_unknown` for ``value``, an edit of the instance in ``origins``."""
        return partial(self.keep_unknown, moves=partial(origins.moves, value, self._aliases))

    def keep_unknown(self, data: bytes, replaced: Sequence[bytes], moves: Moves = None) -> bytes:
        """Return the JSON ``data`` with the unknown fields of the ``replaced`` values added.

        ``data`` is the result of an update, in the model's own form. ``replaced`` has the stored
        siblings that the update replaces, which may be in the other library's form. Raises
        `InvalidRequest` only with ``moves``, as `with_unknown_fields` describes.
        """
        form_of = self._converters.form_of
        own = self.mark
        # If the siblings differ in form, only those with unknown fields determine the result's.
        if len(set(map(form_of, replaced))) > 1:
            replaced, moves = list(filter(self._has_unknown_fields, replaced)), None
        form = merged_form(map(form_of, replaced)) or own
        if form is own:
            return self._with_unknown_fields(data, replaced, own, moves)
        # An unknown field may hold bytes, so a value that has any must keep its stored form.
        converter = self._converters.converter(form)
        try:
            converted = with_mark(self._checked(self.decode(data), converter), form)
        except InvalidRequest:
            # The value cannot be converted, which matters only if there are unknown fields.
            if self._with_unknown_fields(data, replaced, own, moves) == data:
                return data
            raise
        kept = self._with_unknown_fields(converted, replaced, form, moves)
        # If no unknown field was added, use the model's own form after all.
        return data if kept == converted else kept

    def _has_unknown_fields(self, stored: bytes) -> bool:
        form = self._converters.form_of(stored)
        read = self._complete(self.decode(stored))
        known = with_mark(self._converters.converter(form).dump(read), form)
        return self._with_unknown_fields(known, [stored], form, None) != known

    def _with_unknown_fields(
        self, data: bytes, replaced: Sequence[bytes], form: Form | None, moves: Moves
    ) -> bytes:
        """Add the unknown fields of ``replaced`` to ``data``, which has and keeps ``form``."""
        dump, load = self._converters.converter(form)

        def are_read_alike(first: bytes, second: bytes) -> bool:
            try:
                return are_alike(load(first), load(second))
            except Exception:  # A validator may raise anything.
                return False

        def round_trip(stored: bytes) -> bytes:
            known = with_mark(dump(self._complete(self._load(stored))), form)
            if self._has_arrays and known != stored:
                warn_of_longer_arrays(self._shape, [stored])
            return known

        kept = with_unknown_fields(
            data, replaced, round_trip, are_read_alike, self._shape, moves, self._full_name
        )
        return data if kept is data else with_mark(kept, form)

    def digests(self, value: Any) -> Digests | None:
        """Hash each field of ``value`` as it would be stored, or return None if that fails."""
        dump, load = self._converters.own
        try:
            read = self._complete(load(dump(value)))  # As `encode` stores it.
            return digests_of(dump(read), self._sort_sets)
        except Exception:  # A validator may raise anything.
            return None

    def shows(self, value: Any, data: bytes) -> bool:
        """Return whether ``value``, which was decoded from ``data``, has exactly that content."""
        try:
            return with_mark(self._dump(self._complete(value)), self.mark) == data
        except Exception:  # A serializer may raise anything.
            return False

    def stored_digests(self, data: bytes) -> Digests | None:
        """Hash each field of stored JSON, including the content that the model does not read."""
        return digests_of(data, self._sort_sets)

    def are_same(self, first: Any, second: Any) -> bool:
        """Return whether two decoded siblings hold the same data, whatever their ``==`` says."""
        if not are_alike(first, second):
            return False
        first, second = self._complete(first), self._complete(second)
        # `are_alike` cannot compare a field whose class has no ``==``, but its JSON shows its data.
        # Equal sets can have different JSON, and then the attributes of such a field decide.
        if json.loads(self._dump(first)) == json.loads(self._dump(second)):
            return True
        documents = [unordered(json.loads(self._dump(each))) for each in (first, second)]
        states = [list(opaque_states(each)) for each in (first, second)]
        return bool(documents[0] == documents[1]) and are_alike(*states)


def _about(field: str, reason: str) -> str:
    return f"field {field!r}: {reason}" if field else reason
