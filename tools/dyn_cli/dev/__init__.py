"""Dev clusters: real node processes on this machine, with all their state in one directory.

The constants in this module are the defaults of `dyn-cli dev up`.

Start with `commands` and `up`. `cluster` controls the `processes`, and `state` records them.
"""

from __future__ import annotations

DIRECTORY = ".dev"
NODES = 3
BASE_PORT = 7700
PARTITIONS = 64
REPLICAS = 3
