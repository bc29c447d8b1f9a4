"""Membership changes: staging them, planning them, and checking that they are safe.

staging, planning, loss    start here: stage a change; preview its moves and its data loss
majorities, replica_count  the replicas that are in sync after a change; changing N
machines, lost_machines    changes of whole machines
duplicate_names            two members with the same name
"""
