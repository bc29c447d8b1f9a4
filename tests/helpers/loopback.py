"""Runs a command in a network namespace that has only a loopback interface.

Some of Ray's processes listen on all interfaces, and both Ray and Dask look for outside addresses
unless they are configured not to. In the namespace, a wrong configuration reaches no other host.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest

SIOCSIFFLAGS, IFF_UP = 0x8914, 1
MARKER = "DYNAMO_TEST_ONLY_LOOPBACK"
"""The environment variable that is set inside the namespace."""
RAY_AT_NORMAL_PRIORITY = {"RAY_worker_niceness": "0"}
"""By default, Ray's workers have such a low priority that concurrent tests starve them."""


def keep_ray_local(home: Path) -> dict[str, str]:
    """Return the environment variables that stop Ray from contacting other hosts."""
    # Without this file, Ray queries cloud metadata services even if usage statistics are off.
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    return {
        "HOME": str(home),
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Selects the loopback address on Linux too.
        "RAY_USAGE_STATS_ENABLED": "0",
    }


def isolated(command: list[str]) -> list[str]:
    """Wrap ``command``. Skips the test if the system does not allow network namespaces."""
    wrapper = ["unshare", "--map-root-user", "--net", sys.executable, __file__]
    if shutil.which("unshare") is None or subprocess.run([*wrapper, "true"]).returncode:
        pytest.skip("cannot create a network namespace with unshare")
    return [*wrapper, *command]


if __name__ == "__main__":
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    os.execvpe(sys.argv[1], sys.argv[1:], os.environ | {MARKER: "1"} | RAY_AT_NORMAL_PRIORITY)
