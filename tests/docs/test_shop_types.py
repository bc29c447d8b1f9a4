"""The programs in docs/develop/fastapi-shop.md pass strict type checks."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = [str(ROOT), str(ROOT / "tools")]
PAGE = (ROOT / "docs/develop/fastapi-shop.md").read_text(encoding="utf-8")
PROGRAMS = {
    name: text
    for text, name in re.findall(r'^```python\n("""(\w+\.py): .*?)^```$', PAGE, re.M | re.S)
}


def check(directory: Path, *arguments: str) -> None:
    for name, text in PROGRAMS.items():
        (directory / name).write_text(text, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "-m", *arguments, *PROGRAMS],
        cwd=directory,
        env=os.environ | {"MYPYPATH": os.pathsep.join(SOURCES)},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_programs_do_not_bypass_the_type_checkers():
    assert list(PROGRAMS) == ["models.py", "shop.py", "nightly.py", "report.py", "test_shop.py"]
    assert not re.findall(r"\bAny\b|\bcast\b|(?:type|pyright): ignore", "".join(PROGRAMS.values()))


@pytest.mark.long
@pytest.mark.skipif(not find_spec("mypy"), reason="`make test` installs mypy")
def test_mypy_accepts_the_programs(tmp_path):
    # As for an installed package, errors inside the library are not reported.
    check(tmp_path, "mypy", "--strict", "--follow-imports=silent")


@pytest.mark.long
@pytest.mark.skipif(not find_spec("basedpyright"), reason="`make test-long` installs pyright")
def test_pyright_accepts_the_programs(tmp_path):
    settings = {"typeCheckingMode": "standard", "extraPaths": SOURCES, "pythonVersion": "3.14"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    check(tmp_path, "basedpyright", "--pythonpath", sys.executable)
