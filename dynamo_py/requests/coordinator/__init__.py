"""Coordinates gets, puts and scans across the replicas of their keys.

coordinator, planning, batch    start here: the entry points, and their batches
put, changes                    a put, with fallbacks and on a single node; a CRDT change
get, copies                     a get, with hedged reads and read repair; a direct read
replicas/                       counting towards R and W, hedging, and arcs of partitions
forwarding, retries             forward a request to a primary; the reasons for restarting it
earlier_writes                  finds earlier attempts, so that a retried put is applied once
scan, page_work, multi_key/     scans; bulk writes, restores and index queries
consensus, home, strong_expiry  strong keys: the interfaces, the home region, expiry in scans
other_regions                   the interface to the replication between regions
bucket_kinds                    the operations that strong and sorted buckets reject
"""
