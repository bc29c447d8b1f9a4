"""Lets the models of a script or a notebook reach worker processes, which cannot import them.

Dask and Ray send such classes by value, with cloudpickle. A plain copy is not enough:

- msgspec leaves a cache in each class that it has read, and the cache cannot be pickled.
- An annotation that is a string or a forward reference needs the script's global variables.
- A `type` statement is pickled only by name.
- A dataclass marks a field without a default with an object whose identity matters.
- A copy of a msgspec struct has no fields, because they are fixed when the class is created.
- Unpickling one of pydantic's decorators in a plain class ends in an infinite recursion.
"""

from __future__ import annotations

import copyreg
import dataclasses
import inspect
import io
import pickle
import sys
import types
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import Any, TypeAliasType, TypeGuard, get_args, get_origin, get_type_hints

import msgspec

from dynamo_py.client.values.shapes import (
    annotations_of,
    fields_of_class,
    is_pydantic_1,
    is_typed_dict,
    lazy_type,
    shape_of,
)

_PICKLERS = ("cloudpickle", "ray.cloudpickle")
"""The modules with which the engines pickle classes by value."""
_STRUCT_OPTIONS = (
    "frozen",
    "eq",
    "order",
    "cache_hash",
    "gc",
    "weakref",
    "dict",
    "repr_omit_defaults",
    "array_like",
    "omit_defaults",
    "forbid_unknown_fields",
    "tag",
    "tag_field",
)
_STRUCT_INTERNALS = ("__struct_", "__msgspec_", "__annotat", "__slot", "__orig_bases__", "_abc_")
"""The prefixes of the attributes that a struct gets when its class is created."""

# A string makes pickle store a reference to the module's attribute of that name.
# From Python 3.15 on, these markers share their type with all sentinels, which pickle that way.
if sys.version_info < (3, 15):
    copyreg.pickle(type(dataclasses.MISSING), lambda _: "MISSING")
    copyreg.pickle(type(dataclasses.KW_ONLY), lambda _: "KW_ONLY")


def prepare_classes(model: object) -> None:
    """Remove msgspec's caches from a model's classes, and resolve the annotations of a script.

    Call this after creating the decoder, which keeps its own references to the caches.
    """
    for kind in _classes_in(model):
        if "__msgspec_cache__" in vars(kind):
            with suppress(AttributeError):  # Another thread may have been faster.
                del kind.__msgspec_cache__
        # pydantic has already resolved the annotations of its own classes.
        is_compiled = hasattr(kind, "__pydantic_validator__") or is_pydantic_1(kind)
        # The classes of a script or a notebook belong to the module ``__main__``.
        if kind.__module__ == "__main__" and not is_compiled:
            _resolve_annotations(kind)
        # Tell pickle how to rebuild pydantic's decorators, which it would otherwise unpickle in an
        # infinite recursion.
        for each in vars(kind).values():
            if type(each).__name__ == "PydanticDescriptorProxy":
                copyreg.pickle(type(each), _decorator_recipe)


def _decorator_recipe(proxy: Any) -> tuple[Any, ...]:
    return type(proxy), (proxy.wrapped, proxy.decorator_info, proxy.shim)


def _classes_in(model: object) -> list[Any]:
    kinds = (each.kind for each in shape_of(model).all_shapes() if each.kind is not None)
    own = (each for each in kinds if fields_of_class(each) is not None or issubclass(each, Enum))
    return list(dict.fromkeys(base for each in own for base in each.__mro__[:-1]))


def _resolve_annotations(kind: Any) -> None:
    """Replace the strings and forward references of a class by their types, if all resolve."""
    resolved = annotations_of(kind)
    # Reading an annotation that does not resolve would raise `NameError`.
    own = inspect.get_annotations(kind) if resolved else {}
    if not own.keys() <= resolved.keys():
        return
    if any(own[name] != resolved[name] for name in own):
        annotations = kind.__annotations__ = {name: resolved[name] for name in own}
        # The assignment clears `__annotate__`, from which a TypedDict's subclasses get its keys.
        if is_typed_dict(kind):
            kind.__annotate__ = lambda _: dict(annotations)
            inspect.get_annotations(kind)  # cloudpickle copies only the cached result.
    # The fields of attrs classes and dataclasses keep their own copies of the forward references.
    for field in vars(kind).get("__attrs_attrs__", ()):
        parameters = getattr(kind, "__attrs_init__", kind.__init__).__annotations__
        if field.name in resolved and parameters.get(field.alias) is field.type:
            parameters[field.alias] = resolved[field.name]
        object.__setattr__(field, "type", resolved.get(field.name, field.type))
    for name, field in vars(kind).get("__dataclass_fields__", {}).items():
        field.type = resolved.get(name, field.type)


def model_recipe(build: Callable[[Any], Any], model: object) -> tuple[object, ...]:
    """Return the result of ``__reduce__`` for an object that ``build(model)`` creates.

    cloudpickle cannot copy a script's msgspec structs and type aliases. A model with one of them is
    pickled here, both by name and by value, and the receiver uses whichever works.
    """
    module = next((sys.modules[name] for name in _PICKLERS if name in sys.modules), None)
    has_alias = any(_is_script_alias(each.alias) for each in shape_of(model).all_shapes())
    if module is None or not (has_alias or any(map(_is_script_struct, _classes_in(model)))):
        return build, (model,)

    class Pickler(module.CloudPickler):  # type: ignore[misc, name-defined]
        def reducer_override(self, value: object) -> object:
            if _is_script_struct(value):
                return _struct_recipe(value)
            if _is_script_alias(value):
                aliased = lazy_type(value, "__value__")
                return _new_alias, (value.__name__, aliased, value.__type_params__)
            return super().reducer_override(value)

    by_value = io.BytesIO()
    Pickler(by_value).dump(model)
    try:
        by_name = pickle.dumps(model)
    except pickle.PicklingError, AttributeError:
        by_name = b""  # Loading this fails, so the receiver uses ``by_value``.
    return _build_from_pickles, (build, by_name, by_value.getvalue())


def _build_from_pickles(build: Callable[[Any], Any], by_name: bytes, by_value: bytes) -> Any:
    """Prefer the classes that this process has, because its functions refer to them."""
    try:
        model = pickle.loads(by_name)
    except EOFError, AttributeError, ImportError:
        model = pickle.loads(by_value)
    return build(model)


def _is_script_alias(value: object) -> TypeGuard[TypeAliasType]:
    """Return whether ``value`` is a script's alias, or a copy of one, and can be copied."""
    is_own = isinstance(value, TypeAliasType) and value.__module__ in ("__main__", __name__)
    return is_own and not _contains_itself(value)


def _contains_itself(alias: Any) -> bool:
    """Return whether an alias refers to itself without a class, so `_new_alias` cannot copy it."""
    found = [lazy_type(alias, "__value__")]
    for each in found:  # The list grows during the loop.
        is_alias = isinstance(each, TypeAliasType)
        inner = [lazy_type(each, "__value__")] if is_alias else get_args(each)
        found += [part for part in (*inner, get_origin(each)) if part not in found]
    return alias in found


def _new_alias(name: str, value: object, parameters: tuple[Any, ...]) -> object:
    create: Any = TypeAliasType  # Type checkers accept only literal arguments.
    return create(name, value, type_params=parameters)


def _is_script_struct(kind: object) -> bool:
    if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
        return False
    module = sys.modules.get(kind.__module__)
    return kind.__module__ == "__main__" or getattr(module, kind.__name__, None) is not kind


def _struct_recipe(kind: Any) -> tuple[object, ...]:
    """Describe a struct's class. The annotations come last, because they may refer to the class."""
    hints = get_type_hints(kind, include_extras=True)
    annotations = {name: hints[name] for name in inspect.get_annotations(kind)}
    fields = {
        field.name: _field_options(field)
        for field in msgspec.structs.fields(kind)
        if field.name in annotations
    }
    config = kind.__struct_config__
    options = {name: getattr(config, name) for name in _STRUCT_OPTIONS}
    # msgspec does not record this option, but keyword-only fields are missing from the positions.
    options["kw_only"] = not fields.keys() <= set(kind.__match_args__)
    # Copy the methods and constants. The new class creates its own internals and slots.
    attributes = {
        name: each
        for name, each in vars(kind).items()
        if not name.startswith(_STRUCT_INTERNALS)
        and not isinstance(each, types.MemberDescriptorType | types.GetSetDescriptorType)
    }
    bases = vars(kind).get("__orig_bases__", kind.__bases__)
    arguments = kind.__name__, bases, options, fields, attributes
    # pickle sets the attributes in the last item after it has created the class.
    return _new_struct, arguments, (None, {"__annotations__": annotations})


def _field_options(field: msgspec.structs.FieldInfo) -> dict[str, Any]:
    """Return the arguments with which `msgspec.field` declares ``field`` again."""
    options: dict[str, Any] = {"name": field.encode_name}
    if field.default is not msgspec.NODEFAULT:
        options["default"] = field.default
    if field.default_factory is not msgspec.NODEFAULT:
        options["default_factory"] = field.default_factory
    return options


def _new_struct(
    name: str,
    bases: tuple[type, ...],
    options: dict[str, Any],
    fields: dict[str, dict[str, Any]],
    attributes: dict[str, Any],
) -> type:
    """Create a msgspec struct class from the description that `_struct_recipe` has pickled."""
    body = attributes | {field: msgspec.field(**each) for field, each in fields.items()}
    body["__annotations__"] = dict.fromkeys(fields, Any)
    return types.new_class(name, bases, options, lambda namespace: namespace.update(body))
