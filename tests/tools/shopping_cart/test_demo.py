"""The demo with three real nodes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest


@pytest.mark.slow
def test_the_demo_succeeds_and_leaves_nothing_behind(tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "shopping_cart.demo"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        cwd=tmp_path,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    assert "sibling 2" in done.stdout
    assert "No added item was lost, and no removed one came back." in done.stdout
    assert "Nothing was oversold, and nothing was ordered twice." in done.stdout
    assert list(tmp_path.iterdir()) == []
