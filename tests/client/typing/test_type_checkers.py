"""mypy and pyright report typical mistakes with typed buckets, and accept correct programs."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
PROGRAMS = [HERE / "correct.py", HERE / "mistakes.py"]

pytestmark = pytest.mark.long


def marked_lines() -> set[tuple[str, int]]:
    return {
        (program.name, number)
        for program in PROGRAMS
        for number, line in enumerate(program.read_text(encoding="utf-8").splitlines(), 1)
        if line.endswith("  # mistake")
    }


def output_of(*arguments: object) -> str:
    command = [sys.executable, "-m", *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


@pytest.mark.skipif(not find_spec("mypy"), reason="`make test` installs mypy")
def test_mypy_reports_every_mistake_and_nothing_else():
    output = output_of("mypy", "--strict", *PROGRAMS)
    reported = re.findall(r"(\w+\.py):(\d+): error", output)
    assert {(name, int(line)) for name, line in reported} == marked_lines(), output


@pytest.mark.skipif(not find_spec("basedpyright"), reason="`make test-long` installs pyright")
def test_pyright_reports_every_mistake_and_nothing_else(tmp_path):
    settings = {"typeCheckingMode": "standard", "extraPaths": [str(ROOT)], "pythonVersion": "3.14"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    options = ["--outputjson", "--project", tmp_path, "--pythonpath", sys.executable]
    output = output_of("basedpyright", *options, *PROGRAMS)
    reported = {
        (Path(each["file"]).name, each["range"]["start"]["line"] + 1)
        for each in json.loads(output)["generalDiagnostics"]
        if each["severity"] == "error"
    }
    assert reported == marked_lines(), output
