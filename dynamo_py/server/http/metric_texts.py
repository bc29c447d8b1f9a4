"""The one-line description of each metric, which Prometheus and Grafana show next to its name.

``tools/metric_reference.py`` generates docs/reference/metrics.md from them.
"""

from __future__ import annotations

from dynamo_py.server.admin.metrics import LEGACY_NAMES

METRIC_TEXTS = {
    "authority_expires_timestamp_seconds": (
        "Earliest expiry time of the node's certificate authorities."
    ),
    "background_failures_total": "Background tasks that failed and were restarted.",
    "background_permits_per_second": "Current rate of permits for background work.",
    "background_permits_total": "Permits issued for background work.",
    "backup_age_seconds_max": "Age from which a backup is overdue, or 0 if it never is.",
    "busiest_group_requests_per_second": (
        "Gets and puts per second in the busiest group of a sorted bucket, sampled every minute."
    ),
    "certificate_expires_timestamp_seconds": (
        "Earliest expiry time of the node's certificates. Absent without certificates."
    ),
    "prefetches_total": "Records and pages that were not in memory, and were read from disk.",
    "checkpoints_total": "Checkpoints, which move writes from the commit log into the tables.",
    "client_connection_bytes": (
        "Bytes buffered for clients' incomplete requests and unread replies."
    ),
    "client_connections": "Open client connections.",
    "client_connections_refused_total": "Client connections rejected because of a limit.",
    "client_handshakes_failed_total": "Client connections closed during the handshake.",
    "client_requests_held_up_total": (
        "Client requests rejected after waiting half of their timeout."
    ),
    "clock_alarms_total": (
        "Messages from a node whose clock is more than 10 s ahead of this node's."
    ),
    "commit_duration_seconds": "Latency of commits to the node's disk.",
    "commit_failures_total": "Commits that failed because the disk is full or broken.",
    "commit_seconds_total": "Total time spent in commits.",
    "commit_wait_seconds": (
        "Age of the oldest uncommitted write. From 5 s, the disk counts as hung."
    ),
    "commits_total": "Commits to the node's disk. Transactions have their own metrics.",
    "committed_changes_total": "Rows written by commits.",
    "damage_found_total": "Parts of the store that a scrub has found damaged.",
    "damaged_parts": "Parts of the store with damage that has not been repaired.",
    "disk_free_bytes": "Available space on the file system of the data directory.",
    "disk_full": "1 while the disk is full and the node rejects all writes except deletes.",
    "disk_used_bytes": "Used space on the file system of the data directory.",
    "dot_clashes_total": "Writes for which two replicas hold different values.",
    "event_loop_lag_seconds": "Longest delay of the event loop in the last minute.",
    "exchange_bytes_total": "Bytes sent by anti-entropy to repair replicas.",
    "exchanged_records_total": "Records sent by anti-entropy to repair replicas.",
    "exchanges_total": "Pairs of replicas that differed and were repaired.",
    "foreground_baseline_seconds": "p99 latency of client requests without background work.",
    "foreground_p99_seconds": "p99 latency of client requests.",
    "change_log_bytes": "Size of the change log. If it stays at its limit, cursors expire early.",
    "change_readers_waiting": "Readers of a change feed that wait at this node for a change.",
    "cut_bytes": "Size of the replaced versions that are kept for consistent cuts, in bytes.",
    "cut_pause_seconds_total": "Time for which replies were delayed to take consistent cuts.",
    "cuts_held": "Consistent cuts that this node holds for backups and snapshots.",
    "cuts_lost_total": "Consistent cuts that this node discarded before they were released.",
    "last_backup_timestamp_seconds": "End of the last complete backup that this node knows, or 0.",
    "peer_packet_loss_ratio": "Share of the last minute's packets that the worst link has lost.",
    "peer_round_trip_seconds": "Round-trip time of the slowest link within the region.",
    "peers_unreachable": "Members that are up, but to which this node has no connection.",
    "region_lag_seconds": "Age of this node's oldest write that another region may be missing.",
    "hint_bytes": "Size of the hints (writes stored for other nodes), in bytes.",
    "hint_delivery_failures_total": "Hint deliveries that had to be retried.",
    "hints": "Hints (writes stored for other nodes) that are waiting for delivery.",
    "hints_delivered_total": "Hints delivered to their target nodes.",
    "hints_lost_total": "Hints that failed their checksum.",
    "hints_refused_total": "Hints rejected because the hint_bytes quota was used up.",
    "http_connection_bytes": "Bytes buffered for incomplete HTTP requests and unread responses.",
    "http_connections": "Open HTTP connections.",
    "http_connections_closed_total": "HTTP connections closed because of a limit.",
    "largest_group_keys": (
        "Approximate number of keys in the largest group of a sorted bucket, or 0 below 8,192."
    ),
    "lock_longest_wait_seconds": "Longest time for which a client has been waiting for a lock.",
    "lock_waiters": "Clients that are waiting for a lock at this node.",
    "logins_failed_total": "Logins with a wrong credential.",
    "logins_refused_total": "Logins rejected because too many had failed or were waiting.",
    "logins_total": "Successful logins.",
    "nodes_up": "Members that this node considers up, including itself.",
    "open_files": "File descriptors in use by this process.",
    "open_files_max": "Maximum number of file descriptors that this process may use.",
    "output_lines_lost_total": "Log lines dropped because of a slow reader or a full disk.",
    "pairs_compared": "Pairs of replicas that this node compares.",
    "pairs_in_sync": "Pairs of replicas that were equal in their last comparison.",
    "partitions_incomplete": "Replicas that are not in sync, after a start or while bootstrapping.",
    "peer_connection_bytes": "Bytes buffered for peers' incomplete requests and unread replies.",
    "peer_connections": "Open connections from other nodes.",
    "peer_connections_refused_total": "Connections from other nodes rejected because of a limit.",
    "peer_handshakes_failed_total": "Connections from other nodes closed during the handshake.",
    "pending_bytes": "Bytes waiting to be written to disk. At 64 MiB, the node rejects writes.",
    "puts_with_many_siblings_total": "Puts that left a key with 25 or more siblings.",
    "suspect_merges_total": "Merges of concurrent writes that may have given a wrong value or TTL.",
    "writes_of_overgrown_maps_total": "Writes of maps that repeat counters, and exceed 1 MiB.",
    "puts_with_too_many_siblings_total": (
        "Puts rejected for leaving too many or too large siblings."
    ),
    "reads_around_slow_total": "Reads that skipped a slow node.",
    "reads_followed_total": "Reads that asked an additional replica after a long wait.",
    "reads_hedged_total": "Hedged reads, which asked an additional replica because one was slow.",
    "reads_not_hedged_total": "Reads that were not hedged because the hedging budget was used up.",
    "records": "Keys stored on this node.",
    "request_duration_seconds": "Latency of client gets, puts and commits of transactions.",
    "requests_answered_total": "Gets, puts and commits that were answered, including errors.",
    "requests_conflicted_total": (
        "Writes whose condition did not hold, including attempts to take a held lock."
    ),
    "requests_failed_total": "Failed requests of any kind, excluding conflicts and redirects.",
    "requests_in_flight": "Client requests in flight.",
    "requests_redirected_total": (
        "Requests that the client automatically resends, for example because the node is"
        " starting, drained or stopping."
    ),
    "requests_shed_total": "Client requests rejected with Overloaded.",
    "revocation_lists_outdated": (
        "Certificate revocation lists that are past their next update time."
    ),
    "scan_pages_total": "Pages of scans, counts and finds that were answered, including errors.",
    "scan_pages_waiting": "Pages of scans, counts, finds and feeds that wait for their turn.",
    "scan_rows_total": "Keys that scans, counts and finds have read, including tombstones.",
    "scan_tombstones_total": "Deleted or expired keys that scans, counts and finds have skipped.",
    "slow_probes_total": "Requests sent to a slow node to test whether it is still slow.",
    "scrubbed_rows_total": "Stored rows that scrubs have verified.",
    "stored_bytes": "Bytes stored on this node.",
    "table_limit": "Bound of a cache or table in the node's memory.",
    "table_used": "Current size of a cache or table in memory, in bytes or entries.",
    "tokens": "Tokens on the ring that this node owns.",
    "tombstones_collected_total": "Keys that tombstone collection has purged completely.",
    "partitions_listed": "Partitions in which deleted keys cannot be purged without this node.",
    "partitions_entering": "Partitions that this node should store, but is not admitted to yet.",
    "partitions_unsettled": (
        "Partitions whose purges need every member, until all members have confirmed a removal."
    ),
    "tombstones_overdue_seconds": (
        "How long ago the oldest deleted or expired key should have been purged, or 0."
    ),
    "tombstones_pending": (
        "Keys with a tombstone or an expired value that is waiting for collection. This can grow"
        " while a member is down."
    ),
    "transaction_held_keys": "Keys on this node that unfinished transactions hold.",
    "transaction_longest_hold_seconds": "Age of the oldest hold of a transaction on a key, or 0.",
    "transactions_committed_total": "Commits of transactions that succeeded.",
    "transactions_conflicted_total": "Commits of transactions that found a key changed or held.",
    "transactions_rolled_back_total": "Abandoned transactions whose writes this node discarded.",
    "transactions_rolled_forward_total": "Abandoned transactions whose writes this node applied.",
    "trimmed_total": "Keys that still have a value, but had obsolete metadata removed.",
    "unexpected_errors_total": "Requests that triggered a bug. The log has the tracebacks.",
    **{old: f"An earlier name of dynamo_{new}." for old, new in LEGACY_NAMES.items()},
}
"""Maps the name of each metric, without the ``dynamo_`` prefix, to its HELP text."""
