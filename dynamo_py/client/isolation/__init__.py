"""Gives a read-only transaction values that were all current at one moment.

Start with `validation`. `stable_reads` keeps a transaction from starving beside writers.
"""
