"""Shell completion, by pressing Tab in real shells that are set up as the manual says."""

from __future__ import annotations

import os
import pty
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dyn_cli.main import run

COMMANDS = Path(__file__).parents[3] / "docs" / "reference/command-line.md"
SHELLS = {"bash": ["--norc", "-i"], "zsh": ["-f", "-i"], "fish": ["--no-config", "-i"]}
COMPLETED = {
    "clus": "cluster",
    "dev pau": "dev pause",
    "get --buc": "get --bucket",
    "import peo": "import people.csv",
}


def test_printing_a_completion_script_succeeds(monkeypatch, capfd):
    monkeypatch.setenv("_DYN_CLI_COMPLETE", "zsh_source")
    assert run([]) == 0
    assert "compdef" in capfd.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("shell", SHELLS)
def test_tab_completes_commands_options_and_files(shell, tmp_path):
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    row = re.search(rf"^\| {shell}\b.*?\|.*?\| `(.*)` \|$", COMMANDS.read_text(), re.M)
    (tmp_path / "people.csv").touch()
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    terminal, theirs = pty.openpty()

    def enter(keys, expected):
        os.write(terminal, keys.encode())
        shown = b""
        while expected not in shown:
            shown += os.read(terminal, 4096)

    with subprocess.Popen(
        ["setsid", "--ctty", shell, *SHELLS[shell]],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        cwd=tmp_path,
        env={"PATH": path, "HOME": str(tmp_path), "TERM": "dumb"},
    ) as process:
        os.close(theirs)
        try:
            setup = "bindkey -e; autoload compinit; compinit -u; " if shell == "zsh" else ""
            enter(f"{setup}{row[1]}; echo do''ne\n", b"done")
            for typed in COMPLETED:
                # Ctrl-A moves to the start of the line, to print the command instead of running it.
                enter(f"dyn-cli {typed}\t\x01echo >> lines \x05; echo do''ne\n", b"done")
        finally:
            process.kill()
            os.close(terminal)
    lines = (tmp_path / "lines").read_text().splitlines()
    assert lines == [f"dyn-cli {each}" for each in COMPLETED.values()]
