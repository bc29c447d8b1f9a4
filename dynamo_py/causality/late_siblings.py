"""Recognizes a write that a backup has missed, although the backup has a newer write. Pure.

For example, region A adds 20 to a counter, and region B then adds 3 and takes a backup before the
20 arrive. Both the backup and the cluster have the time of the 3, but only the cluster has the 20.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence

from dynamo_py.causality.siblings import Record, Sibling
from dynamo_py.causality.write_ids import original_timestamp_of


def has_late_sibling(
    record: Record,
    values: Sequence[Sibling],
    identify: Callable[[Sibling], Hashable],
    saved: Iterable[Hashable],
    saved_at: int,
) -> bool:
    """Return whether a merge must keep ``record``, although none of its live ``values`` is newer.

    ``saved`` identifies the backup's values as ``identify`` does, and ``saved_at`` is their time.
    """
    if len(record.siblings) < 2 or any(each.original_timestamp > saved_at for each in values):
        return False
    # The backup's newest write may since have been deleted, or have expired.
    has_that_write = any(each.original_timestamp >= saved_at for each in record.siblings)
    # A restored value needs no protection, because another backup has it.
    written = [identify(each) for each in values if not original_timestamp_of(each.write_id)]
    return has_that_write and not Counter(written) <= Counter(saved)
