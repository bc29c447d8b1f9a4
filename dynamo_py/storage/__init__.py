"""Storage: this node's replicas, the engines below them, group commit, and the data directory.

replica/                          start here: records, CRDTs, expiry, hints, Merkle trees,
                                  secondary indexes, the change log, snapshots and tombstones
committer, pending, checkpoints   group commit
visible_rows, overlay, row_cache  reads of stored and pending rows; occupied partitions
prefetch                          loads rows from the disk in threads
engine, engines/                  the interface; commit log, SQLite, RocksDB and file formats
disk_health                       a full or failing disk
node_storage, directory           open and lock the data directory
inline_reads/, salvage/           read the files of a running store, or of a damaged one
"""
