"""The change log, which records which keys this node has stored, and when.

Start with `log`, which selects the changes. `entries` stores them, in the format of `rows`.
"""
