"""The loggers of release 0.6 keep their names, because users configure logging by them."""

from __future__ import annotations

import re
from pathlib import Path

HERE = Path(__file__).parent
DECLARATION = re.compile(r"^(?:log = \w+_logger\(|_\w+_LOGGER = )(.+?)\)?$", re.M)


def test_every_released_logger_exists_and_no_name_depends_on_its_module():
    files = (HERE.parents[1] / "dynamo_py").rglob("*.py")
    declared = {name for file in files for name in DECLARATION.findall(file.read_text("utf-8"))}
    released = (HERE / "cacc56d0-loggers.txt").read_text("utf-8").split()
    assert [name for name in released if f'"{name}"' not in declared] == []
    assert "__name__" not in declared
