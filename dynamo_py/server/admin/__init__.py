"""Handles administrative requests: status, members, buckets, settings and users.

administration, all_members                 start here: dispatch, and asking all members
cluster_status, metrics, explaining         reports; also key_counting and lost_majorities
member_requests, removal_risks, draining    change members; risky removals; drain a node
bucket_requests, config_requests            bucket properties; a running node's settings
user_requests, user_copies, restored_users  users and rights
region_requests, region_list                regions
change_order, fencing_requests              order concurrent changes; raise fencing tokens
"""
