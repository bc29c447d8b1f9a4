"""The entry point of `python -m dynamo_py.testing`, the simulator's command line."""

from __future__ import annotations

import sys

from dynamo_py.testing.command import run

if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
