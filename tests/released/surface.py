"""What a program can see of this project: names, signatures, commands, settings, messages.

`python tests/released/surface.py` prints it as the document that is kept for a released commit. For
an earlier one, call it with a checkout of that, and its `tools`, on PYTHONPATH.
"""

from __future__ import annotations

import importlib
import inspect
import json
import sys
import tempfile
from collections.abc import Iterator
from enum import Enum
from typing import Any
from urllib.request import urlopen

import click
import msgspec
import trio

import dynamo_py
from dynamo_py.config import CoordinatorConfig, NodeConfig, ServerConfig
from dynamo_py.sync import open_node
from dynamo_py.wire import topics

MODULES = (
    "dynamo_py",
    "dynamo_py.sync",
    "dynamo_py.aio",
    "dynamo_py.caches.cachelib",
    "dynamo_py.caches.django",
    "dynamo_py.caches.dogpile",
    "dynamo_py.resolve",
    "dynamo_py.carts",
    "dynamo_py.testing",
    "ring",
    "gossip",
)
PROGRAMS = {
    "dyn-cli": ("dyn_cli.main", "cli"),
    "shopping-cart": ("shopping_cart.main", "cli"),
    "python -m dynamo_py.testing": ("dynamo_py.testing.command", "cli"),
}
SHOWN = {
    *("Status", "NodeStatus", "Sync", "PairSync", "Ring", "RingNode", "HintFigures", "HintsKept"),
    *("Changed", "Plan", "PlanNode", "PlanMove", "Transfers", "TransferFigures"),
    *("Explanation", "Holding", "Buckets", "BucketEntry", "BucketProperties"),
}
"""Messages, and parts of such, whose fields have names that `/status` or `Store.admin` show."""


def surface() -> dict[str, Any]:
    """All of it, as plain data."""
    return {
        "python": dict(sorted(python_names())),
        "commands": dict(sorted(commands())),
        "settings": {
            kind.__name__: list(kind.__struct_fields__)
            for kind in (NodeConfig, CoordinatorConfig, ServerConfig)
        },
        "messages": {str(number): message(kind) for number, kind in topics.TABLE.items()},
        "shown": dict(sorted(shown_fields())),
        "metrics": sorted(trio.run(metrics)),
        "routes": routes(),
    }


def python_names() -> Iterator[tuple[str, Any]]:
    """Each public name with its parameters, and each public member of a class."""
    for module_name in MODULES:
        module = importlib.import_module(module_name)
        for name in getattr(module, "__all__", None) or functions_of(module):
            value = getattr(module, name)
            yield f"{module_name}.{name}", parameters(value)
            if inspect.isclass(value):
                for member in dir(value):
                    if not member.startswith("_") and not hasattr(Exception, member):
                        shown = inspect.getattr_static(value, member)
                        is_method = inspect.isfunction(shown) and not issubclass(value, Enum)
                        yield (
                            f"{module_name}.{name}.{member}",
                            parameters(shown) if is_method else None,
                        )


def functions_of(module: Any) -> list[str]:
    """The functions and classes that a module without ``__all__`` defines itself."""
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "") == module.__name__
    ]


def parameters(value: Any) -> list[str] | None:
    """``["key", "timeout="]``: by position or name, and whether there is a default."""
    if not callable(value) or value in (dynamo_py.DELETE,):
        return None
    try:
        found = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return None
    marks = dict.fromkeys(inspect._ParameterKind, "") | {
        inspect.Parameter.KEYWORD_ONLY: "*",
        inspect.Parameter.VAR_POSITIONAL: "**",
    }
    return [
        marks[each.kind] + each.name + ("" if each.default is each.empty else "=")
        for each in found
        if each.kind is not each.VAR_KEYWORD
    ]


def commands() -> Iterator[tuple[str, list[str]]]:
    """Each command with its arguments and options."""
    for program, (module, name) in PROGRAMS.items():
        yield from commands_below(program, getattr(importlib.import_module(module), name))


def commands_below(path: str, command: click.Command) -> Iterator[tuple[str, list[str]]]:
    """A command, and those below it."""
    yield (
        path,
        sorted(
            "/".join([*each.opts, *each.secondary_opts])
            if isinstance(each, click.Option)
            else str(each.name)
            for each in command.params
        ),
    )
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            yield from commands_below(f"{path} {name}", below)


def message(kind: type) -> list[Any]:
    """The types of a message's fields, in their order."""
    info: Any = msgspec.inspect.type_info(kind)
    return [type_of(field.type) for field in info.fields]


def type_of(kind: msgspec.inspect.Type) -> Any:
    """What decides whether two sides understand each other; a part of a message is a list."""
    match kind:
        case msgspec.inspect.UnionType():
            return ["or", *sorted(map(type_of, kind.types), key=str)]
        case msgspec.inspect.ListType() | msgspec.inspect.VarTupleType():
            return ["list", type_of(kind.item_type)]
        case msgspec.inspect.TupleType():
            return ["part", *map(type_of, kind.item_types)]
        case msgspec.inspect.StructType() | msgspec.inspect.NamedTupleType():
            return ["part", *(type_of(field.type) for field in kind.fields)]
    return type(kind).__name__.removesuffix("Type").lower()


def shown_fields() -> Iterator[tuple[str, list[str]]]:
    """The names of fields that users see, by message or part of one."""
    seen: set[type] = set()
    waiting: list[Any] = [msgspec.inspect.type_info(kind) for kind in topics.TABLE.values()]
    while waiting:
        kind = waiting.pop()
        for inner in (*getattr(kind, "types", ()), *getattr(kind, "item_types", ())):
            waiting.append(inner)
        if isinstance(kind, msgspec.inspect.ListType):
            waiting.append(kind.item_type)
        is_struct = isinstance(kind, msgspec.inspect.StructType | msgspec.inspect.NamedTupleType)
        if is_struct and kind.cls not in seen:
            seen.add(kind.cls)
            waiting += [field.type for field in kind.fields]
            if kind.cls.__name__ in SHOWN:
                yield kind.cls.__name__, [field.name for field in kind.fields]


async def metrics() -> list[str]:
    """The names of a node's metrics."""
    with tempfile.TemporaryDirectory() as directory:
        async with dynamo_py.open_node(data_dir=directory) as node:
            return list(node.node.metrics())


def routes() -> dict[str, list[str]]:
    """The parameters of each route over HTTP."""
    with (
        tempfile.TemporaryDirectory() as directory,
        open_node(data_dir=directory, partitions=4, http_listen="127.0.0.1:0") as node,
        urlopen(f"http://{node.addresses['http']}/openapi.json", timeout=20) as reply,
    ):
        paths = json.loads(reply.read())["paths"]
    return {
        f"{method.upper()} {path}": sorted(each["name"] for each in operation["parameters"])
        for path, methods in sorted(paths.items())
        for method, operation in sorted(methods.items())
    }


def document(found: dict[str, Any]) -> str:
    """As JSON, with a line for each name, so that a difference can be read."""
    parts = []
    for title, names in found.items():
        if isinstance(names, dict):
            lines = [f"  {json.dumps(name)}: {json.dumps(what)}" for name, what in names.items()]
            parts.append(f" {json.dumps(title)}: {{\n" + ",\n".join(lines) + "\n }")
        else:
            lines = [f"  {json.dumps(name)}" for name in names]
            parts.append(f" {json.dumps(title)}: [\n" + ",\n".join(lines) + "\n ]")
    return "{\n" + ",\n".join(parts) + "\n}\n"


if __name__ == "__main__":
    sys.stdout.write(document(surface()))
