"""The secondary index of a node's replicas.

Start with `index`. `fields` extracts a record's values, `entries` encodes them, `search` matches
them, and `filters` evaluates ``where``. `index_parts` tracks how far each index is built.
"""
