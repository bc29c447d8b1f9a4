"""Tracks which writes to a key are concurrent and which supersede each other.

This package has version vectors, records of siblings (concurrent values) and the hybrid logical
clock. None of it does any I/O.

    version_vector, siblings                 start here: dots, and `Record.merge`
    minter, write_ids, attempts, hlc         issue dots; write ids and their attempts; timestamps
    visibility, intents                      the values that readers see; unfinished transactions
    data_types, excerpts                     CRDT merges: counters, sets and maps
    resets, removals, renewals               deletes and TTLs of CRDTs that race with changes
    late_siblings, races                     writes that a backup has missed; races to warn about
    field_changes, field_times, field_merge  merging by field
    codec, bare_records                      the encoding of records and contexts
"""

from __future__ import annotations

from dynamo_py.causality.codec import (
    decode_context,
    decode_outline,
    decode_record,
    encode_context,
    encode_record,
    has_fields,
    without_fields,
)
from dynamo_py.causality.hlc import HybridClock, later, timestamp_at
from dynamo_py.causality.minter import Minter
from dynamo_py.causality.siblings import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Record,
    Sibling,
    SiblingWithFields,
    merge_all,
    with_fields,
)
from dynamo_py.causality.version_vector import Actor, Dot, VersionVector, vector_of

__all__ = [
    "EMPTY",
    "NOTHING_SEEN",
    "Actor",
    "Context",
    "Dot",
    "HybridClock",
    "Minter",
    "Record",
    "Sibling",
    "SiblingWithFields",
    "VersionVector",
    "decode_context",
    "decode_outline",
    "decode_record",
    "encode_context",
    "encode_record",
    "has_fields",
    "later",
    "merge_all",
    "timestamp_at",
    "vector_of",
    "with_fields",
    "without_fields",
]
