"""A program may have modules of its own that are named like packages of this project."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import trio
import dynamo_py


async def main():
    async with dynamo_py.open_node(data_dir="data") as node:
        carts = node.store.bucket("carts")
        await carts.put("alice", b"apples")
        print((await carts.get("alice")).one())


trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [True, False], ids=["imported first", "imported last"])
def test_a_program_imports_its_own_modules_of_these_names(tmp_path, is_first):
    names = ("ring", "gossip", "shopping_cart", "dyn_cli")
    for name in names:
        (tmp_path / f"{name}.py").write_text(f"print({name!r})\n", encoding="utf-8")
    imported = f"import {', '.join(names)}\n"
    source = imported + PROGRAM if is_first else PROGRAM + imported
    (tmp_path / "program.py").write_text(source, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    lines = [*names, "b'apples'"] if is_first else ["b'apples'", *names]
    assert (done.returncode, done.stdout.splitlines(), done.stderr) == (0, lines, "")


def test_the_command_line_runs_where_such_files_lie(tmp_path):
    for name in ("ring", "gossip"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('not this one')\n", encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "-m", "dyn_cli", "--version"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
