"""The examples in the README and in the docstrings run as they are written."""

from __future__ import annotations

import doctest
import functools
import importlib
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trio.testing

import gossip


def example() -> str:
    readme = (Path(gossip.__file__).parent / "README.md").read_text(encoding="utf-8")
    return readme.split("```python\n")[1].split("```")[0]


def test_the_example_in_the_readme_prints_what_it_should(monkeypatch, capsys):
    clock = trio.testing.MockClock(autojump_threshold=0)
    monkeypatch.setattr(trio, "run", functools.partial(trio.run, clock=clock))
    exec(compile(example(), "README.md", "exec"), {"__name__": "example"})
    printed = capsys.readouterr().out.splitlines()
    assert "ada sees cleo LEFT" in printed
    assert "ada got ben's load is 3" in printed
    assert printed[-2:] == ["ada sees ben SUSPECT", "ada sees ben DOWN"]


@pytest.mark.slow
def test_the_example_imports_nothing_of_the_store():
    imports = example().split("agents:")[0]
    check = "import sys; print(*{name.split('.')[0] for name in sys.modules})"
    done = subprocess.run(
        [sys.executable, "-c", f"{imports}\n{check}"], capture_output=True, text=True, check=True
    )
    loaded = set(done.stdout.split())
    assert {"gossip", "trio", "msgspec"} <= loaded
    assert not loaded & {"dynamo_py", "ring", "studies"}


@pytest.mark.parametrize("module", ["gossip.dissemination", "gossip.suspicion"])
def test_the_examples_in_the_docstrings_are_right(module):
    results = doctest.testmod(importlib.import_module(module))
    assert results.attempted
    assert not results.failed
