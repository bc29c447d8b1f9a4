"""Copies one partition from another node, for an ownership transfer or for recovery.

    copier              copies the three parts of a partition in a safe order
    proposal_handover   copies the Paxos state of strong buckets
    log_handover        copies the change log
    departing_logs      keeps the change logs of nodes that stop being primaries
    remote_puller       copies records from another region

The copier fetches the records with an exchange of `dynamo_py.repair.anti_entropy`.
"""
