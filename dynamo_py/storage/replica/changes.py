"""Changes to stored records, which a replica reports in batches to keep derived state current."""

from __future__ import annotations

import msgspec

from dynamo_py.causality import Record


class RecordChange(msgspec.Struct, frozen=True, gc=False):
    """A key's stored record before and after a change."""

    partition: int
    key: bytes
    before: bytes | None
    """The encoded record before the change, or None if it was missing or damaged."""
    after: bytes | None
    """The encoded record after the change, or None if it was removed."""
    record: Record | None
    """The decoded form of `after`, in which a large value may be replaced by empty bytes."""
    before_digest: int = 0
    """The digest of `before`, or 0 if it is unknown."""
