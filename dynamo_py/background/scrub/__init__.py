"""Scrubs: finds damage in the stored data, reports it, and repairs what other data can replace.

A *scrub* reads one part of the store, such as the records of a partition, and verifies its
checksums. A *remedy* writes the rows of a damaged part again, from other replicas or from the
records. If the damage stays, the node sets its whole store aside, and recovers as if it had lost
its disk (`dynamo_py.background.recovery`). docs/design/storage.md has the design, and
docs/design/recovery.md has the safety conditions that this package asserts.

Read the modules in this order:

    scrubber           decides when each part is scrubbed, and starts the remedies
    damage             the known damage: its effect on reads, its remedy and its description
    replacement        the steps before a node gives up its store
    other_replicas     finds out whether other nodes have the writes of that store
    readable_records   hands over the records between malformed pages
    quarantine         protects the writes of a store that had to be set aside without those steps
"""
