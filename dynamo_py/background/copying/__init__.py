"""Copies one partition from another node, for an ownership transfer or for recovery.

    copier              copies the three parts of a partition in a safe order
    proposal_handover   copies the Paxos state of strong buckets
    remote_puller       copies records from another region
    history             the recent placements of a replica, which show whom to copy after a failure
    stored_histories    keeps those placements across restarts
    displaced           the former primaries that may not know that they were displaced
    losses              passes on whether a source has lost the partition's data
    sealing             copies chosen records to a majority, so that older proposals become void
    compat              copies and replaces the void proposals of a downgraded node

The copier fetches the records with an exchange of `dynamo_py.background.repair.anti_entropy`. Three
modules copy change logs, and the first two use the third:

    log_handover        the receiver of a transfer fetches the giver's log
    former_logs         a node that has lost a partition without a transfer offers its log
    departing_logs      a node that already has a log extends it backwards with another node's log
"""
