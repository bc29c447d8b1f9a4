"""The key range of a scan, and the cursors with which a scan can be resumed.

In a sorted bucket, the keys that have the same text before their first ``/`` form a *group*, which
is stored in order in one partition. Outside a group, a range only filters the keys, and they are
returned in no particular order.
"""

from __future__ import annotations

import base64
import sys
import warnings
from binascii import crc32
from typing import Annotated, NamedTuple

import msgspec

from dynamo_py.client.routing.requests import RequestSender
from dynamo_py.errors import InvalidRequest
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.observability.printable import MESSAGE_CHARACTERS_MAX
from dynamo_py.runtime.observability.shell import command, quoted
from dynamo_py.wire.keys import SEPARATOR, common_prefix, key_bytes, text_or_bytes
from dynamo_py.wire.limits import check_bound, cursor_text
from dynamo_py.wire.reasons.advice import advised

GROUP_END = b"/"

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, Annotated[int, msgspec.Meta(ge=1)], bytes]).decode
"""Decodes a cursor: a digest of the range, the number of partitions, and the last key returned."""
_decode_old = msgspec.msgpack.Decoder(tuple[Annotated[int, msgspec.Meta(ge=0)], bytes]).decode
"""Decodes a cursor from before release 0.3: a partition, and the routing key to resume after."""
_OLD_CURSOR_MARKER = b"\x92"
"""The first byte of such an old cursor, which is MessagePack's marker for an array of two."""


class ScanRange(NamedTuple):
    """The range of routing keys that a scan reads."""

    prefix: bytes
    """The common prefix of all keys in the range. A scan needs the right to read this prefix."""
    low: bytes = b""
    """The inclusive lower bound. If it is empty, only the prefix limits the range."""
    high: bytes = b""
    """The exclusive upper bound. If it is empty, only the prefix limits the range."""
    reverse: bool = False

    @property
    def bucket(self) -> bytes:
        """The prefix of all routing keys in the bucket."""
        return self.prefix[: self.prefix.index(SEPARATOR) + 1]

    @property
    def is_in_group(self) -> bool:
        """Whether the range lies within one group of a sorted bucket, and so in one partition."""
        return is_sorted(self.prefix) and GROUP_END in self.prefix[len(self.bucket) :]


def scan_range(
    bucket: bytes,
    prefix: str | bytes = "",
    start: str | bytes | None = None,
    stop: str | bytes | None = None,
    *,
    reverse: bool = False,
) -> ScanRange:
    """Build the range for the arguments of `Bucket.scan`, or raise `InvalidRequest`.

    ``bucket`` is the prefix of the bucket's routing keys.
    """
    key_prefix, low, high = key_bytes(prefix), key_bytes(start or b""), key_bytes(stop or b"")
    for name, key in (("prefix", key_prefix), ("start", low), ("stop", high)):
        check_bound(name, key)
    bounds = {name: key for name, key in (("start", low), ("stop", high)) if key}
    for name, key in bounds.items():
        if not key.startswith(key_prefix):
            whole, otherwise = key_prefix + key, "or leave the prefix out"
            raise advised(
                InvalidRequest(f"{name} does not begin with the prefix: write "),
                python=f"scan({_shown(key_prefix)}, {name}={_shown(whole)}), {otherwise}",
                shell=f"--{name} {quoted(_abridged(whole))}, {otherwise}",
            )
    if high and low > high:
        error = InvalidRequest("start is the lesser key, also of a scan in reverse: ")
        raise _with_example(error, start=high, stop=low)
    # In a sorted bucket, the bounds must lie in one group, which narrows the prefix.
    if bounds and is_sorted(bucket):
        key_prefix = max(key_prefix, _group_of(*bounds.values()), key=len)
    if len(bounds) == 2:  # Every key between the two bounds starts with their common prefix.
        key_prefix = common_prefix(low, high)
    keys = ScanRange(
        bucket + key_prefix,
        low=bucket + low if low else b"",
        high=bucket + high if high else b"",
        reverse=reverse,
    )
    if reverse and not keys.is_in_group:
        raise _no_order(bucket, key_prefix)
    return keys


def why_unsorted(asked: ScanRange, limit: int | None) -> str:
    """Return a warning if a page of a sorted bucket could be mistaken for its first keys."""
    if limit is None or not is_sorted(asked.prefix) or asked.is_in_group:
        return ""
    # Without the prefix in the text, Python shows the warning only once for each caller.
    return (
        "this page is not sorted, because only keys with the same text before their first '/' have"
        " an order: name keys like 'ann/07', and scan the prefix 'ann/'"
    )


def warn_if_unsorted(asked: ScanRange, limit: int | None) -> None:
    """Give the warning of `why_unsorted`, for the line of the application that has asked."""
    if text := why_unsorted(asked, limit):
        frame, level = sys._getframe(), 1
        while frame.f_back and frame.f_globals.get("__name__", "").startswith("dynamo_py."):
            frame, level = frame.f_back, level + 1
        warnings.warn(text, stacklevel=level)


def _group_of(first: bytes, *others: bytes) -> bytes:
    """Return the prefix of the group that contains all of these bounds, or raise
    `InvalidRequest`."""
    group = first[: first.find(GROUP_END) + 1]
    if group and all(other.startswith(group) for other in others):
        return group
    name = first.partition(GROUP_END)[0]
    error = InvalidRequest(
        "start and stop lie in one group, the keys with the same text before their first '/': "
    )
    raise _with_example(error, start=name + b"/1", stop=name + b"/2")


def _with_example(error: InvalidRequest, *, start: bytes, stop: bytes) -> InvalidRequest:
    """End the error's message with the bounds of a correct scan."""
    return advised(
        error,
        python=f"scan(start={_shown(start)}, stop={_shown(stop)})",
        shell=f"--start {quoted(_abridged(start))} --stop {quoted(_abridged(stop))}",
    )


def _no_order(bucket: bytes, key_prefix: bytes) -> InvalidRequest:
    # The message shows a correct call, with the user's own group or an example.
    group = (key_prefix.partition(GROUP_END)[0] or b"ann") + GROUP_END
    name, call = bucket[:-1], f"scan({_shown(group)}, reverse=True)"
    problem = "only the keys of one group have an order"
    if not is_sorted(bucket):
        name = b"sorted/" + name
        call = f"store.bucket({_shown(name)}).{call}"
        problem = "keys have an order only in buckets whose names begin with sorted/"
    return advised(
        InvalidRequest(f"reverse: {problem}: "),
        python=call,
        shell=command("scan", prefix=_abridged(group), bucket=name, reverse=True),
    )


def _shown(key: bytes) -> str:
    return repr(text_or_bytes(_abridged(key)))


def _abridged(key: bytes) -> bytes:
    """Drop the middle of a key that no message has room for, because quoting it is slow."""
    kept = MESSAGE_CHARACTERS_MAX
    return key if len(key) <= 2 * kept else key[:kept] + key[-kept:]


# --- cursors --------------------------------------------------------------------------------------


def cursor_after(
    requests: RequestSender, asked: ScanRange, last: bytes, snapshot_id: bytes = b""
) -> str:
    """Return a cursor that resumes a scan after the routing key ``last``, or at its start if empty.

    The cursor is URL-safe. It stays valid even if that key is deleted or the cluster's nodes
    change. With a ``snapshot_id``, it is valid only in that snapshot, so that a resumed scan cannot
    mix two states.
    """
    digest = crc32(_encode(asked) + snapshot_id)
    packed = _encode((digest, requests.partitions, last[len(asked.bucket) :]))
    return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()


def read_cursor(
    requests: RequestSender, asked: ScanRange, cursor: str, snapshot_id: bytes = b""
) -> tuple[int, bytes]:
    """Return the position at which a scan resumes: a partition, and the last routing key returned.

    An empty key stands for the start of the partition. Raises `InvalidRequest` if ``cursor`` does
    not belong to this scan.
    """
    found = _decoded(cursor)
    if len(found) == 2:  # A cursor from before release 0.3.
        partition, start = found
        if snapshot_id or asked.reverse or (start and not start.startswith(asked.prefix)):
            raise _of_another_scan()
        return partition, start
    digest, partitions, key = found
    if digest != crc32(_encode(asked) + snapshot_id):
        raise _of_another_scan()
    if not key:
        return 0, b""  # The scan has not returned any key yet.
    last = asked.bucket + key
    partition = requests.partition_of(last)
    # A group is read in key order, so its position does not depend on the partitions.
    if partitions == requests.partitions or asked.is_in_group:
        return partition, last
    # The data has moved to a cluster with a different number of partitions. Restart at the
    # beginning of the old partition, because repeating keys is better than missing some.
    new_per_old = max(1, requests.partitions // partitions)
    return partition - partition % new_per_old, b""


def _decoded(cursor: str) -> tuple[int, bytes] | tuple[int, int, bytes]:
    cursor = cursor_text(cursor)
    try:
        # Restore the padding that `cursor_after` has stripped.
        packed = base64.b64decode(f"{cursor}{'=' * (-len(cursor) % 4)}", b"-_", validate=True)
        return _decode_old(packed) if packed[:1] == _OLD_CURSOR_MARKER else _decode(packed)
    except TypeError, ValueError, msgspec.MsgspecError:
        raise InvalidRequest("not a cursor: pass the cursor of an earlier scan") from None


def _of_another_scan() -> InvalidRequest:
    return InvalidRequest(
        "a cursor of another scan: pass it with the same bucket, prefix, start, stop and reverse,"
        " and in the same snapshot if any, or begin without one"
    )
