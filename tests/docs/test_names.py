"""The files, classes and calls that the pages name exist in the code."""

from __future__ import annotations

import inspect
import re
from functools import cache
from pathlib import Path

import pytest

from dynamo_py.testing import Simulation

ROOT = Path(__file__).parents[2]
PAGES = (
    "CONTRIBUTING.md",
    "docs/learn/feature-maturity.md",
    "docs/contributing/benchmarks.md",
    "docs/design/dependencies.md",
    "docs/design/hot-path.md",
)


@cache
def sources() -> dict[str, str]:
    """Return the text of each Python file, by its path."""
    return {
        path.as_posix(): path.read_text(encoding="utf-8")
        for folder in ("dynamo_py", "tools", "tests")
        for path in (ROOT / folder).rglob("*.py")
    }


def stale_names(page: str) -> list[str]:
    """Return each file, "`name` in `file`" and "`Class.member`" that the code does not have."""
    stale = []
    for name, file in re.findall(r"(?:`(\w+)`\s+(?:decorator\s+)?in\s+)?`([\w/]+\.py)`", page):
        texts = (text for path, text in sources().items() if path.endswith(f"/{file}"))
        if not any(re.search(rf"\b{name}\b", text) for text in texts):
            stale.append(name or file)
    for owner, member in re.findall(r"`([A-Z][a-z]\w+)\.(\w+)`", page):
        texts = (text for text in sources().values() if re.search(rf"class {owner}\b", text))
        if not any(re.search(rf"\b{member}\b", text) for text in texts):
            stale.append(f"{owner}.{member}")
    return stale


@pytest.mark.parametrize("page", PAGES)
def test_a_page_names_only_code_that_exists(page):
    assert stale_names((ROOT / page).read_text(encoding="utf-8")) == []


def test_names_that_have_moved_are_found():
    page = "`net/gone.py`, `Latencies` in `bench/loops.py` and `ClientRequests._carry_out`"
    assert stale_names(page) == ["net/gone.py", "Latencies", "ClientRequests._carry_out"]


def test_the_calls_of_the_simulator_are_shown_with_their_keyword_only_arguments():
    page = (ROOT / "docs/develop/testing.md").read_text(encoding="utf-8")
    calls = re.findall(r"^(?:\| `sim\.(\w+)|`Simulation)(\(.*?\))`", page, re.M)
    assert calls
    for name, shown in calls:
        _, *arguments = inspect.signature(
            getattr(Simulation, name or "__init__")
        ).parameters.values()
        bare = [inspect.Parameter(each.name, each.kind) for each in arguments]
        assert shown == str(inspect.Signature(bare)), name
