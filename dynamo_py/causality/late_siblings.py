"""Recognizes a write that a backup has missed, although the backup has a newer write. Pure.

For example, region A adds 20 to a counter, and region B then adds 3 and takes a backup before the
20 arrive. Both the backup and the cluster have the time of the 3, but only the cluster has the 20.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.siblings import Record, Sibling, last_expire
from dynamo_py.causality.write_ids import original_timestamp_of

Identity = tuple[bytes, int]
"""A value or its digest, and its expiry time."""


def has_late_sibling(
    record: Record,
    values: Sequence[Sibling],
    identify: Callable[[Sibling], Identity],
    saved: Iterable[Identity],
    saved_times: tuple[int, int],
    is_last_write_wins: bool,
) -> bool:
    """Return whether a merge must keep ``record``, although none of its live ``values`` is newer.

    ``saved_times`` are the timestamps of the backup's newest write and of its last `expire`.
    """
    saved_at, saved_expire = saved_times
    if len(record.siblings) < 2 or any(each.original_timestamp > saved_at for each in values):
        return False
    # The backup's newest write may since have expired, or have been deleted or restored over.
    if record.timestamp() < saved_at:
        return False
    # Under last-write-wins, the backup's value beats all older values, however late they arrive.
    has_one_winner = is_last_write_wins and not any(map(data_type_of, values))
    if has_one_winner and all(each.original_timestamp < saved_at for each in values):
        return False
    count = partial(count_writes, values=values, saved_expire=saved_expire)
    # A restored value needs no protection, because another backup has it.
    written = [each for each in values if not original_timestamp_of(each.write_id)]
    # The backup may have a CRDT version from before a concurrent delete has reduced it.
    dots = {each.dot for each in written}
    stored = [each for each in record.siblings if each.dot in dots]
    known = count(saved)
    return not any(count(map(identify, form)) <= known for form in (written, stored))


def count_writes(
    identities: Iterable[Identity], values: Sequence[Sibling], saved_expire: int
) -> Counter[Identity]:
    """Count ``identities`` for a comparison of a key's live ``values`` with a backup."""
    # After an `expire` on either side, another expiry time is no sign of another write.
    has_expire = saved_expire or last_expire(each.original_stamp for each in values)
    return Counter((data, 0 if has_expire else expires_ms) for data, expires_ms in identities)
