"""The process that runs the nodes: `python -m shopping_cart.web.nodes DIRECTORY BASE_PORT`.

It restarts nodes that are killed, and stops all of them on SIGTERM or when the program that started
it ends.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time
from pathlib import Path

from dyn_cli.node.run import run_nodes
from dynamo_py.observability.log import log_to_stderr
from shopping_cart.web.sides import config_of, places

_PR_SET_PDEATHSIG = 1
"""Of Linux, for prctl(2)."""


def main(directory: str, base_port: str, parent: str) -> int:
    """Run the nodes until a signal; the exit status. ``parent`` is the pid of the program."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != int(parent):  # The program ended before the call.
        return 0
    first, *others = places(int(base_port))
    configs = [config_of(each, first, Path(directory)) for each in (first, *others)]
    log_to_stderr(time.monotonic, "nodes")
    return run_nodes(configs)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
