"""This node's replicas: atomic read-merge-write, hints for other nodes, and in-sync status.

replica, writes, stored_copies  start here: read, merge and store a record
data_types, actors, expiry      apply CRDT changes, and changes of an expiry time
hints, voting, write_mirror     hints; the replicas that are in sync; writes during a transfer
paging, occupancy               read pages; skip the partitions in which a bucket is empty
runs, eraser                    copy and delete records in bulk
changes                         reports each change, to keep derived state current
trees/, index/, change_log/     Merkle trees; secondary indexes and ``where``; the change log
snapshots                       keeps old versions of records for consistent cuts
bucket_sizes, lease_ages        measure buckets, and the leases of locks
tombstones/, roster/            the parts of purging that each write needs
"""
