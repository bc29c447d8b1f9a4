"""The parts of purging that each write or each deletion on a replica needs.

    collection_candidates   the data that may be removed from a record, without I/O
    due_entries             the format of the due index
    due_index               lists the keys that will need a purge or a trim
    inspections             reports the state of keys to a collector, and watches them
    watermarks              the progress of each member at its last purge
    safety                  asserts that a removal loses nothing but obsolete data

The introduction of `dynamo_py.background.purging` is the place to start reading.
"""
