"""Tables in RocksDB, for large server nodes. The modules need the package ``rocksdict``."""

from __future__ import annotations

from importlib import import_module

try:
    import_module("rocksdict")
except ImportError as error:
    raise ImportError(f"rocksdb needs another package: pip install rocksdict ({error})") from error
