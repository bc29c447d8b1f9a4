"""Checks the constraints that the library which converts a model would ignore.

``pydantic.PositiveInt`` is an `int` with an annotation from the package ``annotated_types``, which
msgspec ignores. Likewise, pydantic ignores `msgspec.Meta`. Each such annotation is checked by the
library that defines its meaning, after the other library has read the value.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, partial
from importlib.util import find_spec
from typing import Annotated, Any, NamedTuple

import msgspec

from dynamo_py.client.values.shapes import TypeShape, is_from_pydantic

_SCALARS = (int, float, str, bytes, Decimal, datetime, date, time, timedelta)
_CONTAINERS = (list, tuple, set, frozenset, dict)

Check = Callable[[Any], object]
"""Raises `ValueError` or `TypeError` if a value violates a constraint."""


class BrokenConstraint(ValueError):
    """A value violates a constraint."""

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(reason)
        self.path = path


class Library(NamedTuple):
    """A library's part in checking constraints."""

    defines: Callable[[object], bool]
    """Tests whether an argument of `Annotated` is one of the library's constraints."""
    check_for: Callable[[Sequence[object], type], Check]
    """Returns the check of some constraints for the values of one class."""


def _pydantic_check(constraints: Sequence[object], kind: type) -> Check:
    """Return a function that makes pydantic check ``constraints`` on a value of class ``kind``."""
    import pydantic

    # With `Any` as the base, pydantic checks the constraints without having to know the class.
    base = kind if kind in _SCALARS + _CONTAINERS else Any
    constrained: Any = Annotated[base, *constraints]
    validate = pydantic.TypeAdapter(constrained).validate_python

    def check(value: object) -> None:
        try:
            validate(value)
        except pydantic.ValidationError as error:  # Its own text contains the value.
            raise ValueError(error.errors()[0]["msg"]) from None

    return check


def _msgspec_check(constraints: Sequence[object], kind: type) -> Check:
    """Return a function that makes msgspec check ``constraints`` on a value of class ``kind``."""
    # An instance of a subclass is checked as the standard class that it extends.
    base = next((each for each in (*_SCALARS, *_CONTAINERS) if issubclass(kind, each)), kind)
    constrained = Annotated[base, *constraints]  # type: ignore[valid-type]

    def check(value: object) -> None:
        try:
            msgspec.convert(value, constrained)
        except msgspec.ValidationError as error:  # It is no `ValueError` in older versions.
            raise ValueError(str(error)) from None

    return check


def _is_annotated_type(metadata: object) -> bool:
    modules = (each.__module__ for each in type(metadata).__mro__)
    return "annotated_types" in modules and find_spec("pydantic") is not None


PYDANTIC = Library(_is_annotated_type, _pydantic_check)
MSGSPEC = Library(lambda metadata: isinstance(metadata, msgspec.Meta), _msgspec_check)


def with_constraints(
    load: Callable[[bytes], Any], model: TypeShape, library: Library
) -> Callable[[bytes], Any]:
    """Extend ``load`` to raise `BrokenConstraint` for the constraints that ``library`` defines."""
    checker = _Checker(model, library)
    if not checker.is_needed(model):
        return load

    def load_and_check(data: bytes) -> Any:
        value = load(data)
        checker.check(model, value)
        return value

    return load_and_check


class _Checker:
    """Checks the instances of one model, and visits only the parts that have constraints."""

    def __init__(self, model: TypeShape, library: Library) -> None:
        self._checks: dict[TypeShape, Callable[[type], Check]] = {}
        """For each type with constraints, a function that returns the check for a value's class."""
        for shape in model.all_shapes():
            if constraints := list(filter(library.defines, shape.metadata)):
                self._checks[shape] = cache(partial(library.check_for, constraints))
        self.is_needed = cache(self._has_constraints)

    def _has_constraints(self, shape: TypeShape) -> bool:
        # pydantic decides alone what is valid inside its own classes.
        if not self._checks or (shape.kind is not None and is_from_pydantic(shape.kind)):
            return False
        return not self._checks.keys().isdisjoint(shape.all_shapes())

    def check(self, shape: TypeShape, value: Any) -> None:
        """Raise `BrokenConstraint` if ``value``, or any part of it, violates a constraint.

        ``shape`` describes the value's type. Its ``options`` are the members of a union, and its
        ``items`` are the type arguments of a container.
        """
        if value is None or value is msgspec.UNSET or not self.is_needed(shape):
            return
        if shape in self._checks:
            try:
                check_value = self._checks[shape](type(value))
                check_value(value)
            except (ValueError, TypeError) as error:
                raise BrokenConstraint(str(error)) from None
        if shape.options:
            self._check_any(shape.options, value)
        for field, inner in shape.fields:
            name = field.attribute
            if self.is_needed(inner) and not field.is_computed:
                part = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
                self._check_part(inner, part, f".{field.stored or name}")
        # The first type argument of a mapping is the type of its keys. As in msgspec's errors, the
        # path of a mapping's value has "[...]" in place of the key.
        if shape.items and isinstance(value, Mapping):
            for key in value:
                self.check(shape.items[0], key)
            for inner, part in shape.elements(value):
                self._check_part(inner, part, "[...]")
        elif shape.items:
            for index, (inner, part) in enumerate(shape.elements(value)):
                self._check_part(inner, part, f"[{index}]")

    def _check_any(self, options: list[TypeShape], value: Any) -> None:
        """Check a value against the members of a union that have the value's class.

        The value is valid if it satisfies any of them, or if none has its class. A single option
        stands for an alias or `Annotated` instead of a union, and always applies.
        """
        violations = []
        for option in options:
            if len(options) == 1 or option.holds(value):
                try:
                    return self.check(option, value)
                except BrokenConstraint as violation:
                    violations.append(violation)
        if violations:
            raise violations[0]
        return None

    def _check_part(self, shape: TypeShape, value: Any, step: str) -> None:
        try:
            self.check(shape, value)
        except BrokenConstraint as violation:
            violation.path = step + violation.path
            raise
