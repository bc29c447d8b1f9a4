"""Runs Python on a file system of a given size, which only that process can see."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest


def run_on_small_disk(directory: Path, size: str, *arguments: str) -> None:
    """Mount a tmpfs at ``directory`` and run Python in it, or skip the test."""
    mount = f'mount -t tmpfs -o size={size} small "$0" && cd "$0" && exec "$@"'
    wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, str(directory)]
    if shutil.which("unshare") is None or subprocess.run([*wrapper, "true"]).returncode:
        pytest.skip("cannot mount a small file system with unshare")
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parent)}
    subprocess.run([*wrapper, sys.executable, *arguments], check=True, timeout=50, env=environment)
