"""Coordinates the requests of clients across the replicas of their keys.

coordinator/  start here: gets, puts, quorums, hedged reads, read repair, forwarding, retries,
              CRDT changes, scans, bulk writes and queries by secondary index
strong/       Paxos for strong buckets, the expiry of their values, and transactions
feed/         the change feed
cuts/         consistent cuts, which backups and snapshots read
"""
