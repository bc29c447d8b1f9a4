"""Imports this project's `ring` and `gossip` packages, even if other modules have those names.

A program may have its own ``ring.py``, or an installed distribution called ``ring``, which Python
would find first. In a checkout, the two packages are next to `dynamo_py`. In a wheel, they are in a
subfolder of it that Python searches last (see `pyproject.toml`).
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from pathlib import Path
from types import ModuleType

_PACKAGE = Path(__file__).resolve().parent
_IN_A_WHEEL = _PACKAGE / "searched_last"
PARENT = _IN_A_WHEEL if _IN_A_WHEEL.is_dir() else _PACKAGE.parent


def own_package(name: str) -> ModuleType:
    """Import this project's package ``name``, under an alias if another module has that name."""
    source = PARENT / name / "__init__.py"
    if _is_found_first(name, source):
        return importlib.import_module(name)
    alias = f"dynamo_py._own_{name}"
    if alias not in sys.modules:
        spec = importlib.util.spec_from_file_location(
            alias, source, submodule_search_locations=[str(source.parent)]
        )
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules[alias] = module
        spec.loader.exec_module(module)
    return sys.modules[alias]


def _is_found_first(name: str, source: Path) -> bool:
    try:
        found = importlib.util.find_spec(name)
    except ValueError:  # A module of that name was created manually, and has no `__spec__`.
        return False
    return found is not None and found.origin is not None and Path(found.origin).resolve() == source
