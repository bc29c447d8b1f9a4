"""With ``--in-memory``, the files of a test are in memory, and are removed after the run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import in_memory

RECORDING = """
from pathlib import Path

def test_recording(tmp_path):
    Path("used").write_text(str(tmp_path))
"""


def test_a_missing_or_small_file_system_is_not_used(tmp_path, monkeypatch):
    assert not in_memory.is_suitable(str(tmp_path / "missing"))
    monkeypatch.setattr(in_memory, "FREE_BYTES_MIN", 2**62)
    assert not in_memory.is_suitable(str(tmp_path))


@pytest.mark.slow
@pytest.mark.skipif(not in_memory.is_suitable(in_memory.MEMORY), reason="no file system in memory")
def test_a_worker_has_its_files_in_memory_until_the_run_ends(tmp_path):
    (tmp_path / "test_recording.py").write_text(RECORDING)
    plugins = ("-pin_memory", "-pxdist.plugin", "--disable-plugin-autoload")
    subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--numprocesses=1", "--in-memory", *plugins],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).with_name("helpers"))},
        check=True,
    )
    used = Path((tmp_path / "used").read_text())
    assert used.is_relative_to(Path(in_memory.MEMORY).resolve())
    assert not used.exists()
