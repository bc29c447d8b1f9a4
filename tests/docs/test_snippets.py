"""Runs every code block of README.md and docs/ exactly as the page shows it.

Each page runs from top to bottom, in one new directory and one shell, as a user would follow it.
`sh` blocks are typed into that shell. A `python` block runs as a separate program, or as the cells
of a notebook. A `text` block directly below a code block is its expected output, in which `…`
matches any text.

Only the ports are changed, because 7700 to 7799 may be in use on the test machine.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from loopback import isolated
from ports import free_ports

ROOT = Path(__file__).parents[2]
TOUR = ROOT / "tests/docs/command_tour.md"
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")), TOUR]

NOT_RUN = {
    "make test": "runs this test",
    "make demo": "sets up .venv; tests/tools/shopping_cart/test_demo.py plays the demo",
    "python3 -m venv ~/dyn && . ~/dyn/bin/activate": "is done for whoever runs the tests",
    "pip install '.[dask]'": "`make test-long` installs the engines",
    "pip install .": "needs a package index for what it depends on",
}
PAGES_NOT_RUN = {
    "docs/reference/python-api.md": "has signatures, which are no programs",
    "docs/reference/benchmark-command.md": "measures for minutes; see tests/tools/dyn_cli/bench",
    "docs/contributing/benchmarks.md": "measures for hours; tests/tools/bench covers the programs",
}
OWN_RUNS = {
    "docs/operate/running-a-cluster.md": "## Disaster recovery",
    "tests/docs/command_tour.md": "## A cluster on this machine",
}
"""Long pages that are split at a heading. The second part runs separately, in a new directory."""
PAGE_S_MAX = 570.0
"""Time limit for a page, so that a hanging page fails before pytest aborts the whole run."""
MARK = "--- the next block ---"
RUN_CELLS = ROOT / "tests/helpers/run_cells.py"


class Block(NamedTuple):
    """A block to run."""

    language: str
    text: str
    line: int
    printed: str | None
    """The expected output, if the page shows any."""


def blocks(page: Path) -> list[Block]:
    """Return the page's `sh` and `python` blocks, in order."""
    text = page.read_text(encoding="utf-8")
    found: list[Block] = []
    end = 0
    for match in re.finditer(r"^```(\w*)\n(.*?)^```$", text, re.M | re.S):
        language, body = match.groups()
        if language in ("sh", "python"):
            found.append(Block(language, body, text.count("\n", 0, match.start()) + 1, None))
        elif language == "text" and found and not text[end : match.start()].strip():
            found[-1] = found[-1]._replace(printed=body)
        end = match.end()
    return found


def runs() -> Iterator[tuple[str, list[Block]]]:
    """Yield each group of blocks that run together, with the group's name."""
    for page in PAGES:
        name, found = str(page.relative_to(ROOT)), blocks(page)
        if not found or name in PAGES_NOT_RUN:
            continue
        if name in OWN_RUNS:
            before, heading, _ = page.read_text(encoding="utf-8").partition(f"\n{OWN_RUNS[name]}\n")
            assert heading, f"{name} has no {OWN_RUNS[name]}"
            begins = before.count("\n") + 2
            yield f"{name} from {OWN_RUNS[name]}", [b for b in found if b.line > begins]
            found = [block for block in found if block.line < begins]
        yield name, found


def as_typed(number: int, block: Block) -> str:
    """Return the shell commands that run a block."""
    if block.language == "sh":
        lines = block.text.splitlines()
        return "\n".join(line for line in lines if line.split("  #")[0].strip() not in NOT_RUN)
    named = re.match(r'"""(\w+\.py): ', block.text)
    program = named[1] if named else f"example_{number}.py"
    run = "python -m pytest -q" if "\ndef test_" in block.text else "python"
    if block.text.startswith("# %%"):
        run = f"python {RUN_CELLS}"
    return f"cat > {program} <<'END OF PROGRAM'\n{block.text}END OF PROGRAM\n{run} {program}"


def with_ports(text: str, base: int) -> str:
    """Rewrite the text for a cluster whose first port is ``base`` instead of 7700."""
    moved = re.sub(r"\b77(\d\d)\b", lambda port: str(base + int(port[1])), text)
    return moved.replace("dyn-cli dev up", f"dyn-cli dev up --base-port {base}")


def with_printed_ports(text: str, base: int) -> str:
    """Undo `with_ports` in a program's output."""
    return re.sub(
        r"\b\d{5}\b",
        lambda port: str(7700 + int(port[0]) - base) if 0 <= int(port[0]) - base < 100 else port[0],
        text,
    )


def is_as_printed(text: str, expected: str) -> bool:
    """Return whether the output matches the page, ignoring differences in white space."""
    words, wanted = " ".join(text.split()), " ".join(expected.split())
    return re.fullmatch(".*?".join(map(re.escape, wanted.split("…"))), words) is not None


def run_page(found: list[Block], directory: Path) -> list[str]:
    """Run the blocks and return the output of each. Raise `AssertionError` if a block fails."""
    base = free_ports(nodes=10)
    script = [f"echo; echo '{MARK}'\n{as_typed(k, block)}" for k, block in enumerate(found)]
    environment = {name: value for name, value in os.environ.items() if name != "DYN_DEBUG"}
    # Without cached bytecode, each command would compile the whole program again.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    # A variable stands in for the default address. DYN_NODES would contradict a page's own URL.
    if any("export DYN_URL" in block.text for block in found):
        environment["DYN_URL"] = f"dynamo://127.0.0.1:{base}"
    else:
        environment["DYN_NODES"] = f"127.0.0.1:{base}"
    environment |= {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}",
        "PYTHONUNBUFFERED": "1",
    }
    output = directory.parent / f"{directory.name}.txt"
    command = ["sh", "-e", "-c", with_ports("\n".join(script), base)]
    if any("dynamo_py.analysis" in block.text for block in found):
        command = isolated(command)
    with output.open("w") as file:
        shell = subprocess.Popen(
            command,
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            status = shell.wait(PAGE_S_MAX)
        except subprocess.TimeoutExpired:
            status = -1
        finally:
            # End the page's background processes, and the page itself if it hangs.
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    printed = with_printed_ports(output.read_text(), base)
    parts = printed.split(f"\n{MARK}\n")[1:]
    if status:
        raise AssertionError(f"line {found[len(parts) - 1].line}: {parts[-1]}")
    return parts


@pytest.fixture
def directory(tmp_path):
    """An empty directory. A dev cluster that is still running there afterwards is stopped."""
    yield tmp_path
    if (tmp_path / ".dev").exists():
        command = [sys.executable, "-m", "dyn_cli", "dev", "down", "--purge"]
        subprocess.run(command, cwd=tmp_path, check=True)
    shutil.rmtree(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "found",
    [
        pytest.param(found, id=name, marks=[pytest.mark.long] if name != "README.md" else [])
        for name, found in runs()
    ],
)
def test_each_block_of_a_page_runs_and_prints_what_is_shown(found, directory):
    if shutil.which("curl") is None and any("\ncurl " in block.text for block in found):
        pytest.skip("curl is not installed")
    wrong = [
        f"line {block.line} prints\n{printed}"
        for block, printed in zip(found, run_page(found, directory), strict=True)
        if block.printed is not None and not is_as_printed(printed, block.printed)
    ]
    assert not wrong, "\n".join(wrong)
