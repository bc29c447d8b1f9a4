"""Brings replicas that have missed writes up to date, by hinted handoff and by anti-entropy."""
