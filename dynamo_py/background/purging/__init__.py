"""Purges tombstones and expired values, so that a deleted value can never return.

Read in this order:

1. docs/design/tombstones.md has the protocol, and its safety conditions P1 to P9.
2. `participants` defines the nodes that a purge asks.
3. `tombstones` implements the protocol. That is all that a small cluster needs for safety.
4. docs/design/neighbourhoods.md has the rules N1 to N8, with which a large cluster asks only some
   of its members. `neighbourhoods` implements them.
5. `scheduling` decides which keys to try, and when. Of the safety conditions, it checks only the
   age of a record (P1).

`tombstones` and `neighbourhoods` each have a module `safety`, which asserts their conditions just
before anything is deleted. The parts that every write needs are in `dynamo_py.storage.replica`, and
the messages are in `dynamo_py.wire.peer.tombstones` and `dynamo_py.wire.peer.roster`.

A deleted key takes this route:

    runs on       module                           step
    replica       replica.tombstones.due_index     lists the key, in the commit of its tombstone
    collector     scheduling.scheduler             notices that the key's partition is due
                  scheduling.due_keys              reads the key, and checks its age
                  scheduling.visits                adds the key to a batch
                  tombstones.collector             takes the batch through the four rounds
                  tombstones.rounds                builds each request, and evaluates the answers
    participant   tombstones.requests              handles each request
                  replica.tombstones.inspections   round 1: reports the record, and watches the key
    collector     tombstones.eligibility           decides whether to purge or trim the record
    participant   tombstones.barrier               round 2: waits for running work and its messages
                  replica.tombstones.watermarks    round 3: stores the participants' progress
    collector     tombstones.safety                asserts that all conditions hold
    replica       replica.replica                  round 4: `Replica.collect` deletes the record
"""
