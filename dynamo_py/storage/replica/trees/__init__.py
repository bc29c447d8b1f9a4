"""Merkle trees and range digests, with which two replicas find their differences.

Read `hash_tree`, `range_digests`, `replica_tree` and `trees`, in this order. `repair_plan` selects
the records to exchange. `saved_trees` and `tree_journal` keep the trees across restarts.
"""
