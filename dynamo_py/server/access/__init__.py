"""Authentication, authorization and the audit log.

Start with `access_control`, which applies `authentication` and `authorization`. `audit` is the
audit log, and `audit_sharing` sends its lines to other members. `turns` limits concurrency by host.
"""
