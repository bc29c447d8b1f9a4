"""The storage engines: a commit log in front of SQLite or RocksDB, and an in-memory engine.

logged, commit_log, memtable  start here: the engine, its log's format, and the logged rows
tables, opening               the interface of the tables, and opening them
sqlite, sqlite_file           SQLite tables and their format; each ``sqlite_*`` is one part
rocksdb/                      RocksDB tables, and releasing the space of replaced values
scrub, sums, renumbering      detect and correct damage
memory                        the in-memory engine
"""
