"""Tables in RocksDB, for large server nodes. The modules need the package ``rocksdict``."""
