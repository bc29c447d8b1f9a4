"""The process that runs the demo's nodes.

    python -m shopping_cart.web.nodes DIRECTORY BASE_PORT PARENT_PID

It restarts nodes that are killed. It stops all nodes on SIGTERM, or when its parent process exits.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

from dyn_cli.node.run import run_nodes
from dynamo_py.runtime.observability.log import log_to_stderr
from dynamo_py.runtime.parent_exit import terminate_with_parent
from shopping_cart.web.sides import config_of, demo_nodes


def main(directory: str, base_port: str, parent: str) -> int:
    """Run the nodes until a signal arrives, and return the exit status.

    ``parent`` is the process ID of the program that started this process.
    """
    if not terminate_with_parent(int(parent)):
        return 0  # The parent has already exited.
    first, *others = demo_nodes(int(base_port))
    configs = [config_of(each, first, Path(directory)) for each in (first, *others)]
    log_to_stderr(time.monotonic, "nodes")
    return run_nodes(configs)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
