"""Walks the objects that a simulated node or client keeps in memory, to find state that grows."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType

_PRODUCT = ("dynamo_py.", "gossip.", "ring.")
_SHARED = ("dynamo_py.testing.", "trio", "logging")
"""The modules whose objects lead to other hosts, or to the whole process."""


def reachable(root: object) -> Iterator[tuple[str, object]]:
    """Yield each object that ``root`` refers to, directly or indirectly, with its holder.

    The *holder* is the last attribute of a product class on the shortest path to the object, such
    as ``"Membership._remembered"``. A string is yielded once for each reference to it. The walk
    omits the simulator's own objects, the globals of modules and the local variables of tasks.
    """
    # Keeping the objects alive prevents the reuse of their ids.
    seen = {id(root): root}
    waiting = deque([("", root)])
    while waiting:
        holder, parent = waiting.popleft()
        for attribute, child in _children(parent):
            if isinstance(child, str | bytes):
                yield attribute or holder, child
            elif id(child) not in seen and not _is_shared(child):
                seen[id(child)] = child
                waiting.append((attribute or holder, child))
                yield attribute or holder, child


def _is_shared(found: object) -> bool:
    is_code = isinstance(found, type | ModuleType | CodeType)
    return is_code or type(found).__module__.startswith(_SHARED)


def _children(parent: object) -> Iterator[tuple[str, object]]:
    """Yield the objects that ``parent`` refers to, with a name if they are its attributes."""
    kind = type(parent)
    children: list[object]
    if isinstance(parent, FunctionType):
        children = list(parent.__closure__ or ())
    elif isinstance(parent, dict):
        children = [*parent, *parent.values()]  # The garbage collector may omit the keys.
    elif kind.__module__.startswith(_PRODUCT) and (names := _attributes(parent)):
        yield from ((f"{kind.__name__}.{name}", getattr(parent, name, None)) for name in names)
        children = list(parent) if isinstance(parent, deque | list | set) else []
    else:
        children = gc.get_referents(parent)
    yield from (("", child) for child in children)


def _attributes(found: object) -> list[str]:
    """Return the attributes of an object. Those of a message count towards its own holder."""
    if hasattr(found, "__struct_fields__"):
        return []
    slots = (name for kind in type(found).__mro__ for name in getattr(kind, "__slots__", ()))
    return [*getattr(found, "__dict__", ()), *(name for name in slots if not name.startswith("__"))]
