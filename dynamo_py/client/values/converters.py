"""Selects the library that converts a model to JSON and back: pydantic or msgspec.

msgspec converts structs, dataclasses, attrs classes and TypedDicts. pydantic is imported only for a
model that uses its types or validators, or for a value that such a model has written. The choice
affects neither the constraints that apply (`constraints`) nor the data that is read
(`stored_forms`).

A value's *form* is the way in which a library stores bytes and durations. A *mark* at the end of
the JSON records the form.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import PurePath
from typing import Any, NamedTuple, get_args, get_origin
from zoneinfo import ZoneInfo

import msgspec
import msgspec.inspect

from dynamo_py.client.values.constraints import (
    MSGSPEC,
    PYDANTIC,
    BrokenConstraint,
    with_constraints,
)
from dynamo_py.client.values.differences import are_alike
from dynamo_py.client.values.exact_numbers import load_pydantic_1
from dynamo_py.client.values.pydantic_models import dump_and_load, stores_bytes_as_text
from dynamo_py.client.values.shapes import (
    annotations_of,
    is_from_pydantic,
    is_plain_class,
    is_pydantic_1,
    lazy_type,
    pydantic_decorators,
    shape_of,
)
from dynamo_py.client.values.stored_forms import (
    Form,
    has_bytes,
    has_bytes_in_pydantic_class,
    kinds_with_forms,
    marked_form,
)
from dynamo_py.runtime.observability.log import get_logger

log = get_logger("dynamo_py.client.values.converters")

STORED_AS_TEXT = (
    PurePath,
    ZoneInfo,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
)
"""Standard classes that msgspec does not support. They are stored as pydantic stores them."""


class Converter(NamedTuple):
    """A library's functions for one model."""

    dump: Callable[[Any], bytes]
    load: Callable[[bytes], Any]


class Converters:
    """The converters of one model, for each form in which its values can be stored."""

    def __init__(self, model: Any) -> None:
        """Raises the library's error if the model is not supported."""
        self._model, self._shape = model, shape_of(model)
        # A model cannot use pydantic unless the program has imported it.
        types = list(_types_in(model, set())) if "pydantic" in sys.modules else []
        self._form = Form.PYDANTIC if any(map(is_from_pydantic, types)) else Form.MSGSPEC
        # `own` is the converter for the model's own form, in which it writes new values.
        if is_pydantic_1(model):
            self.own = _pydantic_1_converter(model)
        elif self._form is Form.PYDANTIC:
            self.own = _pydantic_converter(model, Form.PYDANTIC)
        else:
            self.own = _msgspec_converter(model)
            if any(map(_has_pydantic_rules, types)):
                self.own = _with_pydantic_rules(self.own, model)
        # The forms differ only in bytes and durations. A model without them needs one converter.
        kinds = set() if is_pydantic_1(model) else kinds_with_forms(self._shape)
        self._has_forms = bytes in kinds or timedelta in kinds
        self._warns_of_base64 = bytes in kinds and self._form is Form.PYDANTIC
        # Bytes always need a mark. Durations need one only in pydantic's form, because both
        # libraries can read msgspec's.
        is_marked = bytes in kinds or (timedelta in kinds and self._form is Form.PYDANTIC)
        self.mark = self._form if is_marked else self._form_of_bytes()
        """The form with which the model's values are marked, if they need a mark."""
        self._other: Converter | None = None

    def _form_of_bytes(self) -> Form | None:
        """Return the form that all bytes of the model have, or None if there is no such form."""
        if not has_bytes(self._shape):
            return None
        if is_pydantic_1(self._model):
            return None if bytes in self._model.__config__.json_encoders else Form.PYDANTIC
        is_usual = self._form is Form.MSGSPEC or stores_bytes_as_text(self._model)
        return self._form if is_usual else None

    def misread_form(self) -> Form | None:
        """Return the form, if any, whose bytes the model would read as if they had its own form."""
        if has_bytes_in_pydantic_class(self._shape):
            return Form.MSGSPEC
        if self._has_forms or self.mark is None:
            return None
        return Form.PYDANTIC if self.mark is Form.MSGSPEC else Form.MSGSPEC

    def form_of(self, data: bytes) -> Form | None:
        """Return the form of a stored value, or None if there is no reason to mark it."""
        return marked_form(data) or self.mark

    def converter(self, form: Form | None) -> Converter:
        """Return the converter for a form. It writes no mark."""
        if form is None or form is self._form or not self._has_forms:
            return self.own
        if self._other is None:
            self._other = _pydantic_converter(self._model, form)
        return self._other

    def loader(self) -> Callable[[bytes], Any]:
        """Return a function that reads a value in any form."""
        return self._load if self._has_forms else self.own.load

    def _load(self, data: bytes) -> Any:
        form = marked_form(data)
        value = self.converter(form).load(data)
        if form is None and self._warns_of_base64:
            self._warn_once_of_base64(data, value)
        return value

    def _warn_once_of_base64(self, data: bytes, value: Any) -> None:
        """Warn if an unmarked value would be read differently with its bytes taken as base64."""
        with suppress(Exception):  # The bytes are not base64, or a validator rejects them.
            if not are_alike(value, self.converter(Form.MSGSPEC).load(data)):
                self._warns_of_base64 = False
                log.warning(
                    "bytes were read as text, which is wrong if release 0.4 wrote them before the"
                    " class had a pydantic type: rewrite such values with the earlier class",
                    model=repr(self._model),
                )


def _pydantic_converter(model: Any, form: Form, *, writes_aliases: bool = True) -> Converter:
    dump, load = dump_and_load(model, form, writes_aliases=writes_aliases)
    return Converter(dump, with_constraints(load, shape_of(model), MSGSPEC))


def _msgspec_converter(model: Any) -> Converter:
    """Return msgspec's converter for ``model``. Raises `TypeError` for an unsupported class."""
    # msgspec describes a class that it does not know as a `CustomType`.
    if isinstance(msgspec.inspect.type_info(model), msgspec.inspect.CustomType):
        raise TypeError(
            "pass the class of a pydantic model, dataclass, attrs class, msgspec struct or"
            " TypedDict. For other classes, pass an object with encode and decode as codec="
        )
    dump = partial(msgspec.json.encode, enc_hook=_to_text)
    load = msgspec.json.Decoder(model, dec_hook=_from_text).decode
    return Converter(dump, with_constraints(load, shape_of(model), PYDANTIC))


def _with_pydantic_rules(plain: Converter, model: Any) -> Converter:
    """Let pydantic validate a model that has no pydantic type, if pydantic supports the model.

    ``plain`` is msgspec's converter for the model. It still writes the values, because clients of
    release 0.4 read them with msgspec, which knows neither aliases nor serializers. Only pydantic
    can write computed fields.
    """
    import pydantic

    try:
        checked = _pydantic_converter(model, Form.MSGSPEC, writes_aliases=False)
    except pydantic.PydanticUserError as error:
        # Release 0.4 accepted such a model, so it is not rejected.
        log.warning(
            "pydantic's validators and Field defaults are ignored, because pydantic does not"
            " support a type in the model",
            model=repr(model),
            reason=error.message.partition(". ")[0],
        )
        return plain
    shapes = shape_of(model).all_shapes()
    is_computing = any(field.is_computed for shape in shapes for field, _ in shape.fields)
    dump = checked.dump if is_computing else plain.dump
    # If a dataclass has a field with ``init=False``, pydantic only validates, and msgspec loads.
    classes = filter(dataclasses.is_dataclass, (shape.kind for shape in shapes))
    if all(field.init for kind in classes for field in dataclasses.fields(kind)):
        return Converter(dump, checked.load)

    def load(data: bytes) -> Any:
        checked.load(data)
        return plain.load(data)  # pydantic ignores the stored value of a field with ``init=False``.

    return Converter(dump, load)


def _to_text(value: object) -> str:
    if not isinstance(value, STORED_AS_TEXT):
        raise TypeError(f"msgspec cannot convert a field of type {type(value).__name__}")
    return str(value)


def _from_text(kind: Any, stored: object) -> object:
    if not (isinstance(kind, type) and issubclass(kind, STORED_AS_TEXT)):
        return stored  # msgspec accepts it only if it is an instance of the class.
    if not isinstance(stored, str):
        raise TypeError(f"Expected `str`, got `{type(stored).__name__}`")
    return kind(stored)


def _types_in(annotation: Any, seen: set[int]) -> Iterator[Any]:
    """Yield ``annotation``, and all types and `Annotated` metadata in it and in its fields.

    ``seen`` collects the `id` of each class that has been visited, because a model may contain
    itself.
    """
    yield annotation
    inner = list(get_args(annotation))
    if (origin := get_origin(annotation)) is not None:
        inner.append(origin)
    elif hasattr(annotation, "__supertype__"):  # A `NewType`.
        inner.append(annotation.__supertype__)
    elif id(annotation) not in seen:
        seen.add(id(annotation))
        if isinstance(annotation, type):
            inner += annotations_of(annotation).values()
        elif (value := lazy_type(annotation, "__value__")) is not ...:  # A `type` statement.
            inner.append(value)
    for each in inner:
        yield from _types_in(each, seen)


def _has_pydantic_rules(kind: Any) -> bool:
    """Return whether a plain class has a pydantic validator, or a `pydantic.Field` as a default."""
    if not (isinstance(kind, type) and is_plain_class(kind)):
        return False
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    has_options = any(type(each.default).__name__ == "FieldInfo" for each in fields)
    return has_options or bool(pydantic_decorators(kind))


_MSGSPEC_ERROR = re.compile(r"(.*?)(?: - at `(?:key` in `)?\$\.?(.*)`)?", re.S)
_MSGSPEC_FIELD = re.compile(r"Object (?:missing required|contains unknown) field `(.*)`")


def explain(error: Exception) -> tuple[str, str]:
    """Return the path of the field that an error is about, which may be empty, and the reason."""
    # msgspec reports the path only in its message: "Expected `int` - at `$.address.zip`".
    parts = _MSGSPEC_ERROR.fullmatch(str(error))
    if parts is None or not isinstance(error, msgspec.MsgspecError):
        return _explain_pydantic(error)
    reason, path = parts.groups()
    steps = [path]
    if named := _MSGSPEC_FIELD.fullmatch(reason):  # The path leads only to the field's object.
        steps.append(named[1])
    return ".".join(filter(None, steps)), reason


def _pydantic_1_converter(model: Any) -> Converter:
    def dump(value: Any) -> bytes:
        if not isinstance(value, model):
            raise TypeError("it is not an instance of the model")
        text: str = value.json(by_alias=True, separators=(",", ":"), allow_nan=False)
        return text.encode()

    return Converter(dump, partial(load_pydantic_1, model))


def _explain_pydantic(error: Any) -> tuple[str, str]:
    kind = type(error)
    if kind.__name__ != "ValidationError" or not kind.__module__.startswith("pydantic"):
        return _explain_other(error)
    first, *others = error.errors()
    more = f" (and {len(others)} more)" if others else ""
    return _path([step for step in first["loc"] if step != "__root__"]), first["msg"] + more


def _explain_other(error: Exception) -> tuple[str, str]:
    if isinstance(error, BrokenConstraint):
        return error.path.removeprefix("."), str(error)
    return "", f"{type(error).__name__}: {error}"


def _path(location: list[int | str]) -> str:
    steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in location)
    return "".join(steps).removeprefix(".")
