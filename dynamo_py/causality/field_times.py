"""Records when each top-level field of a JSON object was last changed. This module is pure.

A sibling keeps its times in the named field `TIMES_FIELD`, so that its value stays plain JSON:

    bytes   0        1-8                    9-16                the rest
            format   timestamp, or zeros    hash of the value   MessagePack of `_Listing`

A client does not know when its write will happen, so it dates its changes `THIS_WRITE`, and the
coordinator fills in the timestamp. A coordinator of release 0.4 leaves the zeros, and readers then
use the sibling's timestamp. The hash voids times that a program has copied to a different value.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, NamedTuple

import mmh3
import msgspec

from dynamo_py.causality.hlc import TIMESTAMP_MAX, later
from dynamo_py.causality.siblings import TIMES_FIELD, Sibling
from dynamo_py.errors import UNREADABLE

THIS_WRITE = TIMESTAMP_MAX
"""The time of a change whose write has no timestamp yet."""
REMOVED_FIELDS_MAX = 1024
"""Maximum number of removed fields that keep a time of their own."""
OBJECT_FIELDS_MAX = 32_768
"""Maximum number of fields in an object that is merged by field."""
HASH_BYTES = 8

_FORMAT = b"\x01"
_UNDATED = _FORMAT + bytes(8)
_HEADER_BYTES = len(_UNDATED) + HASH_BYTES

Timestamp = Annotated[int, msgspec.Meta(ge=0)]


def short_hash(data: bytes) -> bytes:
    """Return a hash of `HASH_BYTES` bytes."""
    return mmh3.hash_bytes(data)[:HASH_BYTES]


def field_id(name: str) -> bytes:
    """Return the id of a field, whose size does not depend on the name."""
    return short_hash(name.encode(errors="surrogatepass"))


LAST_REPLACED = field_id("\0last replaced")
"""The id of a field that no object has. Once removals are forgotten, it keeps the time that
`FieldTimes.absent` had before, when a write last removed all other fields. Releases 0.5 and 0.6
take it for the oldest removed field."""


class FieldTimes(NamedTuple):
    """The hybrid timestamp of the last change to every possible field of one object."""

    by_id: Mapping[bytes, Timestamp]
    """The times of all present fields, and of recently removed fields."""
    absent: Timestamp
    """The time of all other fields."""
    latest: Timestamp
    """An upper bound of all times that the writer has seen. `THIS_WRITE` is later."""

    def of(self, field: bytes) -> int:
        """Return the time of the field with this id."""
        return self.by_id.get(field, self.absent)

    def descends(self, other: FieldTimes) -> bool:
        """Return whether no field has changed later in ``other`` than here."""
        ids = {*self.by_id, *other.by_id}
        return self.absent >= other.absent and all(self.of(each) >= other.of(each) for each in ids)

    def after_change(self, changed: set[bytes], present: set[bytes]) -> FieldTimes:
        """Return the times after a write that has ``changed`` fields and stores ``present``."""
        # A present field that has no time of its own starts with the default time, `absent`. An
        # absent field with that time needs no entry.
        by_id = dict.fromkeys(present, self.absent)
        by_id |= {each: time for each, time in self.by_id.items() if time != self.absent}
        by_id |= dict.fromkeys(changed, THIS_WRITE)
        if len(changed - present) > REMOVED_FIELDS_MAX:
            # Too many fields are removed to list them all, so some of their times will raise
            # `absent`, which applies to all unknown fields. Date each removal just after the
            # field's last change, so that fields which others add concurrently are not removed too.
            by_id |= {each: later(0, self.of(each)) for each in changed - present}
        # Only the most recently removed fields keep their own time. The others share `absent`.
        removed = sorted((by_id[each], each) for each in by_id.keys() - present - {LAST_REPLACED})
        absent = self.absent
        for time, each in removed[:-REMOVED_FIELDS_MAX]:
            by_id.setdefault(LAST_REPLACED, self.absent)
            absent = max(absent, time)
            del by_id[each]
        return FieldTimes(by_id, absent, self.latest)

    def written_at(self, timestamp: int) -> FieldTimes:
        """Replace `THIS_WRITE` by ``timestamp``, or by a later time if the clock is behind."""
        if THIS_WRITE not in (self.absent, *self.by_id.values()):
            # Raising `latest` would date later changes after the timestamps of their own writes.
            return self._replace(latest=max(timestamp, self.latest))
        now = later(timestamp, self.latest)
        # `THIS_WRITE` is the highest timestamp, so the minimum replaces it.
        by_id = {each: min(time, now) for each, time in self.by_id.items()}
        return FieldTimes(by_id, min(self.absent, now), now)


def all_changed_at(timestamp: int, present: Iterable[bytes] = ()) -> FieldTimes:
    """Return the times of a write that has set the ``present`` fields and removed all others."""
    return FieldTimes(dict.fromkeys(present, timestamp), timestamp, timestamp)


class _Listing(msgspec.Struct, array_like=True):
    """The compact form of `FieldTimes`."""

    usual: Timestamp
    """The time of the present fields that are not listed."""
    absent: Timestamp
    latest: Timestamp
    listed: list[tuple[Timestamp, bytes]]
    """Times with the concatenated ids of their fields."""


_decode_listing = msgspec.msgpack.Decoder(_Listing).decode


def encode_times(times: FieldTimes, value: bytes, present: Collection[bytes]) -> bytes:
    """Return the content of `TIMES_FIELD` for ``value``, which has the fields ``present``."""
    # Store the most common time once, and list only the fields that have another time.
    counts = Counter(map(times.of, present))
    usual = max(sorted(counts), key=counts.__getitem__, default=times.absent)
    groups = defaultdict(list)
    for each, time in times.by_id.items():
        implied_time = usual if each in present else times.absent
        if time != implied_time:
            groups[time].append(each)
    listed = [(time, b"".join(sorted(groups[time]))) for time in sorted(groups)]
    listing = _Listing(usual, times.absent, times.latest, listed)
    return _UNDATED + short_hash(value) + msgspec.msgpack.encode(listing)


def dated(content: bytes, timestamp: int) -> bytes:
    """Fill in the timestamp in the content of `TIMES_FIELD`, unless it has one."""
    if not is_undated(content):
        return content
    return _FORMAT + timestamp.to_bytes(8) + content[len(_UNDATED) :]


def is_undated(content: bytes) -> bool:
    """Return whether the content of `TIMES_FIELD` still waits for its write's timestamp."""
    return content.startswith(_UNDATED)


def date_in(content: bytes) -> int:
    """Return the timestamp in the content of `TIMES_FIELD`, or 0 if it has none."""
    return int.from_bytes(content[1 : len(_UNDATED)])


def valid_times_in(sibling: Sibling) -> bytes:
    """Return the content of `TIMES_FIELD`, or empty bytes unless it belongs to this value."""
    content = sibling.value_fields.get(TIMES_FIELD, b"")
    value_hash = content[len(_UNDATED) : _HEADER_BYTES]
    is_valid = content.startswith(_FORMAT) and value_hash == short_hash(sibling.value or b"")
    return content if is_valid else b""


def times_of(sibling: Sibling, present: Iterable[bytes]) -> FieldTimes:
    """Return the times of a sibling. Without valid times, it has changed every field."""
    content = valid_times_in(sibling)
    try:
        listing = _decode_listing(content[_HEADER_BYTES:])
    except UNREADABLE:
        # This includes a sibling without valid times, whose content is empty.
        return all_changed_at(sibling.original_timestamp, present)
    # Present fields have the usual time, unless their id is listed with another time.
    by_id = dict.fromkeys(present, listing.usual)
    for time, ids in listing.listed:
        for start in range(0, len(ids), HASH_BYTES):
            by_id[ids[start : start + HASH_BYTES]] = time
    # The changes that are dated `THIS_WRITE` get the coordinator's timestamp, or the sibling's.
    timestamp = date_in(content) or sibling.original_timestamp
    return FieldTimes(by_id, listing.absent, listing.latest).written_at(timestamp)
