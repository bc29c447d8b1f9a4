"""Tables in RocksDB, for large server nodes. The modules need the package ``rocksdict``.

Start with `tables`, which is built on `database`. `space` limits the space of replaced rows,
`scrub` verifies the tables, and `damaged` reads them for a salvage.
"""

from __future__ import annotations

from importlib import import_module

try:
    import_module("rocksdict")
except ImportError as error:
    raise ImportError(f"rocksdb needs another package: pip install rocksdict ({error})") from error
