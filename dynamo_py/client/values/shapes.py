"""Describes the structure of a model in the same way for every library.

Each library has its own way to list a class's fields, and Python has many ways to wrap a type. Code
that needs a model's names or types reads them from a `TypeShape`, and knows none of these ways.
"""

from __future__ import annotations

import dataclasses
from annotationlib import Format, get_annotations
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

CLASSES_CACHED_MAX = 1024
"""Maximum number of classes whose fields are cached, and of models whose shapes are cached."""

_QUALIFIERS = (Final, Required, NotRequired)


class Field(NamedTuple):
    """A field of a class."""

    attribute: str
    stored: str
    """The field's name in JSON, or "" if the field is not always stored."""
    annotation: Any
    is_computed: bool = False
    optional_name: str = ""
    """The name in JSON of a field that pydantic may exclude."""

    @property
    def json_name(self) -> str:
        """The field's name in the JSON that has the field."""
        return self.stored or self.optional_name


class TypeShape:
    """A type in a model. The shapes of a recursive model form a cycle."""

    def __init__(self) -> None:
        self.kind: type | None = None
        """The class of the values, or None if the type only stands for its `options`."""
        self.options: list[TypeShape] = []
        """The members of a union, or the type inside an alias, `Annotated` or a root model."""
        self.alias: object = None
        """The object that a `type` statement has created, if this type is one."""
        self.metadata: tuple[object, ...] = ()
        """The other arguments of `Annotated`, or the values of a `Literal`."""
        self.items: list[TypeShape] = []
        """The type arguments of a container, such as a list or a dict."""
        self.fields: list[tuple[Field, TypeShape]] = []

    def members(self) -> list[TypeShape]:
        """Return the types that this type stands for, without unions, aliases and root models."""
        return [each for each in self._reachable(is_deep=False) if not each.options]

    def all_shapes(self) -> list[TypeShape]:
        """Return this type and all types inside it."""
        return self._reachable(is_deep=True)

    def aliases(self) -> dict[str, str]:
        """Return the Python name of each renamed field at any depth, by its name in JSON."""
        fields = (field for shape in self.all_shapes() for field, _ in shape.fields)
        return {f.json_name: f.attribute for f in fields if f.json_name not in ("", f.attribute)}

    def _reachable(self, *, is_deep: bool) -> list[TypeShape]:
        found, seen = [self], {self}
        for shape in found:  # A breadth-first search: the list grows during the loop.
            inner = [*shape.items, *(each for _, each in shape.fields)] if is_deep else []
            for each in (*shape.options, *inner):
                if each not in seen:
                    seen.add(each)
                    found.append(each)
        return found

    def is_a(self, kind: type) -> bool:
        """Return whether the class of the values is ``kind`` or a subclass of it."""
        return self.kind is not None and issubclass(self.kind, kind)

    @property
    def is_open(self) -> bool:
        """Whether a value may have fields that the type does not declare."""
        if self.kind is None or self.fields:
            return _extra_setting(self.kind) == "allow"
        return self.is_a(Mapping) or (self.kind in (object, list, tuple) and not self.metadata)

    @property
    def tag_field(self) -> str | None:
        """The name of the additional field that identifies the class of a tagged msgspec struct."""
        return getattr(getattr(self.kind, "__struct_config__", None), "tag_field", None)

    @property
    def is_array_struct(self) -> bool:
        """Whether this is a msgspec struct that is stored as an array."""
        return getattr(getattr(self.kind, "__struct_config__", None), "array_like", False)

    def holds(self, value: object) -> bool:
        """Return whether ``value`` has this type's class. Its content is not checked."""
        if self.kind is None:
            return any(each.holds(value) for each in self.options)
        if self.metadata:  # The values of a `Literal`.
            return value in self.metadata
        runtime_class = dict if is_typed_dict(self.kind) else self.kind
        if runtime_class in type(value).__mro__:
            return True
        # An abstract container, such as `Sequence`, is not among the bases of `list`.
        return bool(self.items) and isinstance(value, self.kind)

    def elements(self, value: Any) -> Iterator[tuple[TypeShape, Any]]:
        """Yield the elements of a container, or the values of a mapping, with their types."""
        if self.is_a(Mapping):
            if isinstance(value, Mapping):
                yield from ((shape, each) for shape in self.items[1:] for each in value.values())
        elif isinstance(value, list | tuple | set | frozenset | deque):
            # A list has one type for all its elements, and a tuple has one for each position.
            shapes = self.items * len(value) if len(self.items) == 1 else self.items
            yield from zip(shapes, value, strict=False)

    def parts_in(self, document: Any) -> Iterator[tuple[TypeShape, Any]]:
        """Yield each object and array in a value's JSON with each type that it may have."""
        queue, seen = [(self, document)], set()
        for shape, part in queue:  # The list grows during the loop.
            for member in shape.members() if isinstance(part, dict | list) else ():
                # Without this check, nested unions would take exponential time.
                if (member, id(part)) not in seen:
                    seen.add((member, id(part)))
                    yield member, part
                    queue += (*member.elements(part), *member._stored_fields(part))

    def _stored_fields(self, document: Any) -> Iterable[tuple[TypeShape, Any]]:
        if isinstance(document, dict):
            return [(shape, document.get(field.json_name)) for field, shape in self.fields]
        return zip((shape for _, shape in self.fields), self.field_values(document), strict=False)

    def field_values(self, document: Any) -> list[Any]:
        """Return the stored fields of an array struct, or none if ``document`` has another type."""
        if not (self.is_array_struct and isinstance(document, list)):
            return []
        kind: Any = self.kind
        if (tag := kind.__struct_config__.tag) is None:
            return document
        return document[1:] if document[:1] == [tag] else []


def shape_of(model: object) -> TypeShape:
    """Return the shape of a model. A type that cannot be resolved has the class `object`."""
    try:
        return _cached_shape(model)
    except TypeError:  # It is not hashable.
        return _shape(model, [])


@lru_cache(CLASSES_CACHED_MAX)
def _cached_shape(model: object) -> TypeShape:
    return _shape(model, [])


def _shape(annotation: Any, named: list[tuple[object, TypeShape]]) -> TypeShape:
    """Build the shape of a type annotation.

    ``named`` collects the shapes of the classes and aliases that have been started. A type that
    refers to itself gets its unfinished shape from there, which ends the recursion.
    """
    shape = TypeShape()
    arguments = get_args(annotation)
    origin = get_origin(annotation) or annotation
    if origin is Annotated:
        shape.options, shape.metadata = [_shape(arguments[0], named)], arguments[1:]
    elif origin in (Union, UnionType, *_QUALIFIERS) or _name_of(origin) == "ReadOnly":
        shape.options = [_shape(each, named) for each in arguments or (Any,)]
    elif origin is Literal:
        shape.kind, shape.metadata = object, arguments
    elif hasattr(origin, "__supertype__"):  # A `NewType`.
        shape.options = [_shape(origin.__supertype__, named)]
    elif known := [each for other, each in named if other == annotation]:
        return known[0]
    elif not isinstance(origin, type) and (value := lazy_type(origin, "__value__")) is not ...:
        named.append((annotation, shape))  # This is the alias of a `type` statement.
        shape.alias = origin
        shape.options = [_shape(_bound(value, _variables(annotation)), named)]
    # `None` stands for its own type. Anything else that is not a class allows any value.
    elif origin is Any or not isinstance(origin, type):
        shape.kind = NoneType if origin is None else object
    elif (fields := fields_of_class(origin)) is None:
        shape.kind = origin
        # Skip the ellipsis of ``tuple[int, ...]``, so that it has one item type, like a list.
        shape.items = [_shape(each, named) for each in arguments if each is not ...]
    else:
        named.append((annotation, shape))
        variables = _variables(annotation)
        shapes = [_shape(_bound(each.annotation, variables), named) for each in fields]
        shape.kind = origin
        if root_field(origin):
            shape.options = shapes[:1]
        elif issubclass(origin, tuple):  # A named tuple is stored as an array.
            shape.items = shapes
        else:
            shape.fields = list(zip(fields, shapes, strict=True))
    return shape


def _name_of(origin: object) -> object:
    """Identify a special form that `typing` has only in later versions of Python."""
    return None if isinstance(origin, type) else getattr(origin, "_name", None)


def _variables(annotation: Any) -> dict[object, Any]:
    """Return the value of each type variable of a generic type and of its base classes."""
    origin = get_origin(annotation) or annotation
    names = getattr(origin, "__type_params__", ()) or getattr(origin, "__parameters__", ())
    own = dict(zip(names, get_args(annotation), strict=False))
    bases = getattr(origin, "__orig_bases__", ())
    inherited = {name: each for base in bases for name, each in _variables(base).items()}
    return {name: _bound(each, own) for name, each in inherited.items()} | own


def _bound(annotation: Any, variables: dict[object, Any]) -> Any:
    """Replace the type variables in ``annotation`` with their values."""
    if isinstance(annotation, TypeVar):
        return variables.get(annotation, lazy_type(annotation, "__bound__") or Any)
    if not variables or not get_origin(annotation):
        return annotation
    # Subscripting fills in the variables: ``list[T][int]`` is ``list[int]``.
    if names := getattr(annotation, "__parameters__", ()):
        with suppress(TypeError):
            return annotation[tuple(variables.get(name, Any) for name in names)]
    return annotation


# --- the classes of each library ------------------------------------------------------------------


def is_pydantic_1(model: object) -> bool:
    """Return whether ``model`` is a model class of pydantic 1 or ``pydantic.v1``."""
    return isinstance(model, type) and hasattr(model, "__custom_root_type__")


def is_from_pydantic(annotation: object) -> bool:
    """Return whether a class, or an argument of `Annotated`, needs pydantic 2."""
    if isinstance(annotation, type):
        names = ("__get_pydantic_core_schema__", "__pydantic_validator__", "__pydantic_config__")
        return any(hasattr(annotation, name) for name in names)
    return type(annotation).__module__.startswith("pydantic.")


def is_typed_dict(kind: object) -> bool:
    """Return whether ``kind`` is a TypedDict of `typing` or of ``typing_extensions``."""
    return hasattr(kind, "__required_keys__")


def is_plain_class(kind: object) -> bool:
    """Return whether ``kind`` is a dataclass or a TypedDict that belongs to no library."""
    return (dataclasses.is_dataclass(kind) or is_typed_dict(kind)) and not is_from_pydantic(kind)


def root_field(model: object) -> str:
    """Return the only field of a pydantic root model, or "" for any other class.

    The stored JSON has the content of that field, but not its name.
    """
    if getattr(model, "__pydantic_root_model__", False):
        return "root"
    return "__root__" if getattr(model, "__custom_root_type__", False) else ""


def annotations_of(owner: object) -> dict[str, Any]:
    """Return the annotations of a class or function, or none if they cannot be resolved."""
    try:
        return get_type_hints(owner, include_extras=True)
    except NameError, TypeError:
        return {}


def lazy_type(owner: object, attribute: str) -> Any:
    """Return an alias's value or a type variable's bound, or ``...`` if there is no ``attribute``.

    Python evaluates both on access. If that needs an undefined name, the result is `Any`.
    """
    try:
        return getattr(owner, attribute, ...)
    except NameError:
        return Any


@lru_cache(CLASSES_CACHED_MAX)
def fields_of_class(kind: Any) -> tuple[Field, ...] | None:
    """Return the fields of a class, or None if no library stores the class field by field."""
    if is_pydantic_1(kind):
        described = kind.__fields__.items()
        return tuple(Field(name, each.alias, each.outer_type_) for name, each in described)
    if hasattr(kind, "__pydantic_generic_metadata__"):  # A model of pydantic 2.
        # Only pydantic can resolve a reference to a local class.
        described = kind.model_fields.items()
        own = (_field(name, each.annotation, [each]) for name, each in described)
        return (*own, *_computed_fields(kind))
    if hasattr(kind, "__struct_fields__"):  # A msgspec struct.
        hints = annotations_of(kind)
        names = zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)
        return tuple(Field(name, stored, hints.get(name, Any)) for name, stored in names)
    # The default of each field matters because it may be a `pydantic.Field` with an alias.
    defaults: dict[str, object]
    if dataclasses.is_dataclass(kind):
        known = getattr(kind, "__pydantic_fields__", {})
        defaults = {f.name: known.get(f.name, f.default) for f in dataclasses.fields(kind)}
    elif hasattr(kind, "__attrs_attrs__"):
        defaults = {each.name: None for each in kind.__attrs_attrs__}
    elif is_typed_dict(kind):
        defaults = dict.fromkeys(get_annotations(kind, format=Format.FORWARDREF))
    elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
        defaults = dict.fromkeys(kind._fields)
    else:
        return None
    hints = annotations_of(kind)
    fields = [
        _field(name, hints.get(name, Any), [*_metadata(hints.get(name)), default])
        for name, default in defaults.items()
    ]
    return (*fields, *_computed_fields(kind))


def _metadata(annotation: Any) -> tuple[object, ...]:
    if get_origin(annotation) in _QUALIFIERS:
        return _metadata(get_args(annotation)[0])
    return get_args(annotation)[1:] if get_origin(annotation) is Annotated else ()


def _field(attribute: str, annotation: Any, options: list[Any]) -> Field:
    """Describe a field whose ``options`` may include a `pydantic.Field`.

    An alias counts only if the model also reads it.
    """
    name, may_be_excluded = attribute, False
    for each in options:
        if is_from_pydantic(each) and hasattr(each, "serialization_alias"):
            may_be_excluded |= bool(each.exclude or getattr(each, "exclude_if", None))
            # Convert an `AliasChoices` or `AliasPath` to the lists that `is_readable_alias` takes.
            read = each.validation_alias
            read = read.convert_to_aliases() if hasattr(read, "convert_to_aliases") else read
            if each.serialization_alias and is_readable_alias(each.serialization_alias, read):
                name = each.serialization_alias
    if may_be_excluded:
        return Field(attribute, "", annotation, optional_name=name)
    return Field(attribute, name, annotation)


def is_readable_alias(written: str, read: object) -> bool:
    """Return whether the validation alias ``read``, or one of its choices, is ``written``."""
    return written == read or (isinstance(read, list) and [written] in read)


def pydantic_decorators(kind: Any) -> dict[str, Any]:
    """Return pydantic's descriptions of the validators, serializers and computed fields."""
    # A decorator stays a proxy object in the class until pydantic processes the class. After that,
    # it is listed in ``__pydantic_decorators__``.
    attributes = {name: each for base in kind.__mro__[::-1] for name, each in vars(base).items()}
    found = {
        name: each.decorator_info
        for name, each in attributes.items()
        if type(each).__name__ == "PydanticDescriptorProxy"
    }
    if collected := attributes.get("__pydantic_decorators__"):  # pydantic has seen the class.
        for group in dataclasses.fields(collected):
            found |= {name: each.info for name, each in getattr(collected, group.name).items()}
    return found


def _extra_setting(kind: Any) -> object:
    """Return pydantic's setting for the extra fields of a class, if the class has one."""
    if is_pydantic_1(kind):
        return kind.__config__.extra
    is_model = hasattr(kind, "__pydantic_generic_metadata__")
    config = kind.model_config if is_model else getattr(kind, "__pydantic_config__", None)
    return config and config.get("extra")


def _computed_fields(kind: Any) -> Iterator[Field]:
    """Yield the properties of a class that are decorated with `pydantic.computed_field`."""
    for name, each in pydantic_decorators(kind).items():
        if hasattr(each, "wrapped_property"):
            # A class that forbids extra fields would reject a stored computed field, and a class
            # that allows them would read it as an extra field.
            is_stored = _extra_setting(kind) not in ("forbid", "allow")
            stored = (each.alias or name) if is_stored else ""
            yield Field(name, stored, _result_type(each), is_computed=True)


def _result_type(computed: Any) -> Any:
    if type(computed.return_type).__name__ != "PydanticUndefinedType":
        return computed.return_type
    wrapped = computed.wrapped_property
    function = getattr(wrapped, "func", None) or wrapped.fget
    return annotations_of(function).get("return", Any)
