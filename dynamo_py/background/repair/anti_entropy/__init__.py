"""Anti-entropy: primaries compare their replicas using Merkle trees, and repair the differences.

    scheduler         decides which pairs of replicas are compared, and when
    root_comparison   finds the partitions that differ between two nodes
    root_sums         compares the roots of many partitions with one hash
    exchange          compares two replicas of one partition, and transfers the records that differ
    tree_comparison   finds the leaves and key ranges that differ, for an exchange
    tree_builder      builds the Merkle trees in the background
    leaf_reader       reads the records in given leaves, for exchanges started by any node

The equivalents in Riak are `riak_kv_entropy_manager`, `riak_kv_exchange_fsm` and
`riak_kv_index_hashtree`. The equivalent in Cassandra is repair, except that anti-entropy runs
continuously. (DeCandia et al. 2007, section 4.7)
"""
