"""Restores the keys, bucket properties and users of a backup, and verifies the result.

restoring, values, selections  start here: restore the keys
comparing, expected            compare a cluster with a backup
settings, bucket_plans, users  restore bucket properties and users
cursors                        expires the cursors of change feeds
"""
