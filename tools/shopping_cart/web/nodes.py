"""The process that runs the demo's nodes.

    python -m shopping_cart.web.nodes DIRECTORY BASE_PORT PARENT_PID

It restarts nodes that are killed. It stops all nodes on SIGTERM, or when its parent process exits.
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
from shopping_cart.web.sides import config_of, demo_nodes

_PR_SET_PDEATHSIG = 1
"""The Linux prctl(2) option that sends this process a signal when its parent exits."""


def main(directory: str, base_port: str, parent: str) -> int:
    """Run the nodes until a signal arrives, and return the exit status.

    ``parent`` is the process ID of the program that started this process.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != int(parent):  # The parent exited before the call to prctl.
        return 0
    first, *others = demo_nodes(int(base_port))
    configs = [config_of(each, first, Path(directory)) for each in (first, *others)]
    log_to_stderr(time.monotonic, "nodes")
    return run_nodes(configs)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
