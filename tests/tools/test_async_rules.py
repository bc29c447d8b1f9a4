"""The rules of flake8-async find what they are for, with and without the whole program."""

from __future__ import annotations

import pytest

BREAKS_RULES = """
import os
import trio

async def close(file):
    try:
        await trio.sleep(1)
    finally:
        await file.sync()
        await file.sync()  # noqa: ASYNC102
    os.fsync(file)
"""
YIELDS_IN_A_NURSERY = """
import trio

async def numbers():
    async with trio.open_nursery():
        yield 1
"""


@pytest.mark.slow
def test_what_breaks_a_rule_is_named_with_its_line_unless_it_is_marked(tmp_path, capsys):
    import async_rules  # Here, since it takes a second, and each process of pytest reads this file.

    (tmp_path / "one.py").write_text(BREAKS_RULES)
    (tmp_path / "other.py").write_text(YIELDS_IN_A_NURSERY)
    assert async_rules.main([str(tmp_path / "one.py"), str(tmp_path / "other.py")]) == 1
    found = [line.split()[:2] for line in capsys.readouterr().out.splitlines()]
    assert found == [
        [f"{tmp_path}/one.py:9:9:", "ASYNC102"],
        [f"{tmp_path}/one.py:11:5:", "ASYNC200"],
        [f"{tmp_path}/other.py:6:9:", "ASYNC101"],
        [f"{tmp_path}/other.py:6:9:", "ASYNC119"],
    ]
