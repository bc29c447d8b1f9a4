"""The immutable maps that make up the cluster state. Nodes merge them entry by entry.

Start with `versioned_map`. The maps are `members`, `ownership`, `regions`, `buckets` and `access`
(users and rights). `index_history` and `property_versions` merge concurrent changes of a bucket.
"""
