"""Measures every container that an object can reach, to find the tables that keep growing."""

from __future__ import annotations

import gc
import sys
from collections import Counter, deque
from collections.abc import Iterator
from functools import partial
from types import CellType, FunctionType, MethodType

PACKAGES = ("dynamo_py.", "gossip.", "ring.")
CONTAINERS = (dict, list, set, frozenset, deque, tuple)
OF_LIBRARIES = ("sortedcontainers.",)


def _is_ours(module: str) -> bool:
    # The simulator leads to all other nodes, and records their history on purpose.
    return module.startswith(PACKAGES) and not module.startswith("dynamo_py.testing")


def _attributes(owner: object) -> dict[str, object]:
    slots = [name for kind in type(owner).__mro__ for name in vars(kind).get("__slots__", ())]
    found = {name: getattr(owner, name, None) for name in slots if not name.startswith("__")}
    return found | getattr(owner, "__dict__", {})


def module_variables() -> dict[str, object]:
    """Return the global containers of the loaded modules, and their caches that have no limit."""
    found: dict[str, object] = {}
    for path, module in list(sys.modules.items()):
        for name, value in vars(module).items() if _is_ours(path) else ():
            if hasattr(type(value), "cache_info") and value.cache_info().maxsize is None:
                found[f"{path}.{name}"] = [None] * value.cache_info().currsize
            elif isinstance(value, dict | list | set | deque) and not name.startswith("__"):
                found[f"{path}.{name}"] = value
    return found


def container_sizes(roots: dict[str, object]) -> Counter[str]:
    """Return the number of items in all reachable containers, by ``Class.attribute``."""
    sizes: Counter[str] = Counter()
    for name, each in _reachable(roots):
        if isinstance(each, CONTAINERS):
            sizes[name] += len(each)
    return sizes


def long_strings(roots: dict[str, object], length_min: int) -> Counter[str]:
    """Return the number of reachable long texts and byte strings, by ``Class.attribute``."""
    strings = ((name, each) for name, each in _reachable(roots) if isinstance(each, bytes | str))
    return Counter(name for name, each in strings if len(each) >= length_min)


def _reachable(roots: dict[str, object]) -> Iterator[tuple[str, object]]:
    """Yield each object once, with the name of the last attribute on a path to it.

    A deque with a ``maxlen`` cannot keep growing, so it is left out with all its contents.
    """
    seen: dict[int, object] = {}
    waiting = deque(roots.items())
    while waiting:
        name, each = waiting.popleft()
        if id(each) in seen or (isinstance(each, deque) and each.maxlen is not None):
            continue
        seen[id(each)] = each
        yield name, each
        module = str(type(each).__module__)
        if isinstance(each, CONTAINERS):
            items = [*each, *each.values()] if isinstance(each, dict) else each
            waiting.extend((name, item) for item in items)
        elif _is_ours(module):
            owner = type(each).__name__
            waiting.extend((f"{owner}.{key}", value) for key, value in _attributes(each).items())
        elif isinstance(each, FunctionType):
            if _is_ours(each.__module__ or ""):
                waiting.extend((each.__qualname__, cell) for cell in each.__closure__ or ())
        elif isinstance(each, MethodType | partial | CellType) or module.startswith(OF_LIBRARIES):
            waiting.extend((name, item) for item in gc.get_referents(each))
