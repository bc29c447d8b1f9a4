"""A restore or an import that ends early says that it has left partial data."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dyn_cli.files import importing
from dyn_cli.main import run
from dynamo_py.backup.restore.restoring import Restoration
from dynamo_py.errors import DeadlineExceeded

pytestmark = pytest.mark.slow

RESTORE = ["--data", "store", "restore", str(Path(__file__).parents[3] / "released" / "backup-2")]
IMPORT = ["--data", "store", "import", "rows.csv", "--key", "id"]
ABORTS = [(KeyboardInterrupt, 130), (lambda: DeadlineExceeded("late", outcome="unknown"), 4)]


@pytest.fixture(autouse=True)
def in_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("rows.csv").write_text("id,n\n1,2\n")


@pytest.mark.parametrize(("error", "status"), ABORTS)
@pytest.mark.parametrize(
    ("line", "owner", "step", "text"),
    [
        (RESTORE, Restoration, "survey", ""),
        (RESTORE, Restoration, "write", "may hold partial data"),
        (RESTORE, Restoration, "verify", "have not been verified"),
        (IMPORT, importing, "hybrid_time", ""),
        (IMPORT, importing, "store_entries", "may hold partial data"),
    ],
)
def test_an_abort_is_reported_once_writing_has_started(
    line, owner, step, text, error, status, monkeypatch, capsys
):
    async def abort(*arguments, **named):
        raise error()

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, abort)
        assert run(line) == status
    said = capsys.readouterr().err
    assert ("is unfinished" in said, text in said) == (bool(text), True)
    assert run(line) == 0
    assert "unfinished" not in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_is_reported_and_still_ends_the_process(number):
    program = f"""
import signal
from dyn_cli.files import importing
from dyn_cli.main import run
signal.signal({number:d}, signal.SIG_DFL)
importing.Ledger.add = lambda *_: signal.raise_signal({number:d})
run({IMPORT!r})
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert (ended.returncode, b"the import is unfinished" in ended.stderr) == (-number, True)
