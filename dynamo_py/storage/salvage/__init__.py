"""Copies the intact rows out of a damaged store, without changing its files.

Start with `rows`, which lists the steps. `pages` and `cells` read SQLite; `rocksdb` reads RocksDB.
"""
