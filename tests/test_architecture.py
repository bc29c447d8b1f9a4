"""ARCHITECTURE.md names files and functions that exist, and the routes of a put and a get."""

from __future__ import annotations

import re
import sys
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest
import trio

from dynamo_py.testing import Simulation

ROOT = Path(__file__).resolve().parent.parent
TEXT = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
FUNCTION = r"`(\S+\.py)`: `(\S+)`"
PATHS = {path for path in re.findall(r"`([\w/]+/[\w/]*(?:\.py)?)`", TEXT) if "*" not in path}


def calls_of(request) -> list[tuple[str, str]]:
    """Each function of the store that a request to a simulated cluster runs through, in order."""
    found: dict[tuple[str, str], None] = {}
    prefix = str(ROOT / "dynamo_py") + "/"

    def note(frame, event, argument) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(prefix):
            found.setdefault((code.co_filename.removeprefix(prefix), code.co_qualname))

    async def main(sim: Simulation) -> None:
        carts = sim.store.bucket("carts")
        await carts.put("bob", b"pears")  # What happens at the first request only is over then.
        await trio.sleep(5)
        sys.setprofile(note)
        try:
            await request(carts)
        finally:
            sys.setprofile(None)

    Simulation(seed=1, nodes=3).run(main)
    return list(found)


@pytest.mark.parametrize(
    ("title", "asked"),
    [
        ("## The route of a put", lambda carts: carts.put("alice", b"apples")),
        ("## The route of a get", lambda carts: carts.get("alice", r=3)),
    ],
)
def test_a_request_takes_the_documented_route(title, asked):
    route = re.findall(FUNCTION, TEXT.split(title)[1].split("\n## ")[0])
    calls = calls_of(asked)
    assert len(route) >= 5
    assert [step for step in route if step not in calls] == []
    first_calls = [calls.index(step) for step in route]
    assert first_calls == sorted(first_calls)


def test_every_function_exists():
    for path, name in re.findall(FUNCTION, TEXT):
        module = import_module(f"dynamo_py.{path.removesuffix('.py').replace('/', '.')}")
        assert callable(attrgetter(name)(module))


def test_every_path_exists():
    roots = ROOT, ROOT / "dynamo_py"
    assert [path for path in PATHS if not any((root / path).exists() for root in roots)] == []
