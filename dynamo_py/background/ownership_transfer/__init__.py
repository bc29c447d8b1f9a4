"""Ownership transfer: moves a token to a new owner, together with its partition's data.

The ownership table (`dynamo_py.cluster.maps.ownership`) records the owner of each token. When
members join or leave, a token's current owner gives it away in six steps:

    1. target     every node computes which node should own each token    target_ring.py
    2. copy       the future primaries copy the partitions                sender.py, receiver.py
    3. mirror     the owner starts forwarding every write to them         replica/write_mirror.py
    4. confirm    they compare with the owner once more, then fsync       receiver.py
    5. transfer   the owner stores the new table entry and announces it   sender.py
    6. clean up   former primaries delete their replicas                  cleanup.py

On the receiving node, the data of steps 2 and 4 passes through each of these packages once:

    ownership_transfer   `TransferReceiver` accepts the owner's request, and calls the copier
    copying              `PartitionCopier` fetches Paxos state, records and change log in order
    repair               `AntiEntropy.exchange` finds and fetches the records that are missing
    replica              `Replica` stores them

Only records need an exchange, so `copying` stores the Paxos state and the change log itself. No
lower package hands data back to this package.

docs/design/ownership-transfer.md explains why no acknowledged write is lost in the process, and
cleanup_rules.py asserts its conditions for step 6. The remaining modules handle special cases:

- takeover.py takes over the tokens of a removed member, which is dead and cannot give them away.
- joint_moves.py and widths.py decide how many tokens and partitions move together.
- turns.py lets one owner at a time transfer tokens while a member is down.
- leave.py ends the membership of a leaving node when it no longer holds any data.
- replica_steps.py changes the number of replicas.
- compat/ migrates the placement of clusters that older releases have created.
"""
