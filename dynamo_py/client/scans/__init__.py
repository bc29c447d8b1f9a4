"""Reads many keys: scans, queries by secondary index, and walks over all partitions.

scanning, scanned, scan_ranges, arcs           start here: scans, their cursors and their arcs
finding, conditions, resolved_matches          `Bucket.find`, its arguments and its matches
partition_walk, whole_buckets, listed_deletes  jobs that visit every key
"""
