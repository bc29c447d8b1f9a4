"""Brings replicas that have missed writes up to date, by hinted handoff and by anti-entropy.

Read `hinted_handoff` first. `anti_entropy` finds the differences that hints have not repaired.
"""
