"""Where the package cannot run, importing it says so, and names what is needed."""

from __future__ import annotations

import subprocess
import sys

import pytest

SYSTEMS = {
    "import os; os.name = 'nt'": "needs Linux or macOS",
    "import sys; sys.version_info = (3, 13, 9)": "needs Python 3.14 or newer, and ",
}


@pytest.mark.parametrize(("system", "said"), SYSTEMS.items())
@pytest.mark.parametrize("use", ["import dynamo_py", "from dyn_cli.__main__ import main; main()"])
def test_another_system_is_refused_in_one_line_that_says_what_is_needed(system, said, use):
    command = [sys.executable, "-c", f"{system}; {use}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert said in done.stderr.splitlines()[-1]
    assert ("Traceback" in done.stderr) == (use == "import dynamo_py")


@pytest.mark.slow
def test_a_node_with_an_older_sqlite_ends_at_its_start_and_names_both_versions(tmp_path):
    old = "import sqlite3; sqlite3.sqlite_version, sqlite3.sqlite_version_info = '3.7.17', (3, 7)"
    arguments = ["node", "run", "--name", "n", "--data", str(tmp_path / "data")]
    start = f"from dyn_cli.main import run; raise SystemExit(run({arguments!r}))"
    command = [sys.executable, "-c", f"{old}; {start}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 5
    assert "SQLite 3.7.17 is too old, 3.32.0 is needed" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr
