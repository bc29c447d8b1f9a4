"""Which keys a scan reads, and the cursors that say how far one has come.

In a sorted bucket the keys with the same text before their first ``/`` are a *group*: they lie in
one partition, in order. Elsewhere a range only chooses keys, which come without order.
"""

from __future__ import annotations

import base64
from binascii import crc32
from typing import Annotated, NamedTuple

import msgspec

from dynamo_py.client.routing.requests import Asking
from dynamo_py.errors import InvalidRequest
from dynamo_py.ring import is_sorted
from dynamo_py.wire.keys import SEPARATOR, key_bytes, text_or_bytes

GROUP_END = b"/"

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, Annotated[int, msgspec.Meta(ge=1)], bytes]).decode
"""A digest of the range, the number of partitions, and the key that was returned last."""
_decode_released = msgspec.msgpack.Decoder(tuple[Annotated[int, msgspec.Meta(ge=0)], bytes]).decode
"""Cursors before release 0.3: a partition, and the routing key after which its next page begins."""
_RELEASED = b"\x92"
"""Their first byte: an array of two."""


class ScanRange(NamedTuple):
    """The routing keys that a scan reads."""

    prefix: bytes
    """What all of them begin with. Whoever may read such keys may scan the range."""
    low: bytes = b""
    """The first one, or what comes before it; empty: there is no bound but the prefix."""
    high: bytes = b""
    """What comes after the last one; empty: there is no bound but the prefix."""
    reverse: bool = False

    @property
    def bucket(self) -> bytes:
        """What all routing keys of the bucket begin with."""
        return self.prefix[: self.prefix.index(SEPARATOR) + 1]

    @property
    def is_in_group(self) -> bool:
        """Whether all of them lie in one group, and so in one partition."""
        return is_sorted(self.prefix) and GROUP_END in self.prefix[len(self.bucket) :]


def scan_range(
    bucket: bytes,
    prefix: str | bytes = "",
    start: str | bytes | None = None,
    stop: str | bytes | None = None,
    *,
    reverse: bool = False,
) -> ScanRange:
    """The range that the arguments of a scan stand for; raises `InvalidRequest`.

    ``bucket`` is what the routing keys of the bucket begin with.
    """
    begin, low, high = key_bytes(prefix), key_bytes(start or b""), key_bytes(stop or b"")
    bounds = {name: key for name, key in (("start", low), ("stop", high)) if key}
    for name, key in bounds.items():
        if not key.startswith(begin):
            raise InvalidRequest(
                f"{name} does not begin with the prefix: write"
                f" scan({_shown(begin)}, {name}={_shown(begin + key)}), or leave the prefix out"
            )
    if high and low > high:
        raise InvalidRequest(
            "start is the lesser key, also of a scan in reverse:"
            f" scan(start={_shown(high)}, stop={_shown(low)})"
        )
    if bounds and is_sorted(bucket):
        begin = max(begin, _group_of(*bounds.values()), key=len)
    if len(bounds) == 2:  # What lies between two keys begins with what both begin with.
        begin = _common_start(low, high)
    found = ScanRange(bucket + begin, low and bucket + low, high and bucket + high, reverse)
    if reverse and not found.is_in_group:
        raise _no_order(bucket, begin)
    return found


def _common_start(one: bytes, other: bytes) -> bytes:
    pairs = enumerate(zip(one, other, strict=False))
    return one[: next((at for at, (a, b) in pairs if a != b), min(len(one), len(other)))]


def _group_of(first: bytes, *others: bytes) -> bytes:
    """What the keys of the group begin with in which all of these bounds lie."""
    group = first[: first.find(GROUP_END) + 1]
    if group and all(other.startswith(group) for other in others):
        return group
    name = first.partition(GROUP_END)[0]
    raise InvalidRequest(
        "start and stop lie in one group, the keys with the same text before their first '/':"
        f" scan(start={_shown(name + b'/1')}, stop={_shown(name + b'/2')})"
    )


def _no_order(bucket: bytes, begin: bytes) -> InvalidRequest:
    group = begin.partition(GROUP_END)[0] or b"ann"
    call = f"scan({_shown(group + GROUP_END)}, reverse=True)"
    if is_sorted(bucket):
        return InvalidRequest(f"reverse: only the keys of one group have an order: {call}")
    name = _shown(b"sorted/" + bucket[:-1])
    return InvalidRequest(
        "reverse: keys have an order only in buckets whose names begin with sorted/:"
        f" store.bucket({name}).{call}"
    )


def _shown(key: bytes) -> str:
    return repr(text_or_bytes(key))


# --- cursors --------------------------------------------------------------------------------------


def cursor_after(requests: Asking, asked: ScanRange, last: bytes) -> str:
    """The cursor of a scan that has returned the routing key ``last``; empty: none yet.

    It may stand in a URL. It holds whatever becomes of the key and of the nodes.
    """
    packed = _encode((crc32(_encode(asked)), requests.partitions, last[len(asked.bucket) :]))
    return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()


def read_cursor(requests: Asking, asked: ScanRange, cursor: str) -> tuple[int, bytes]:
    """Where a scan goes on: a partition, and the routing key after which; empty: at its begin.

    Raises `InvalidRequest` for what is no cursor of this scan.
    """
    found = _decoded(cursor)
    if len(found) == 2:
        partition, start = found
        if asked.reverse or (start and not start.startswith(asked.prefix)):
            raise _of_another_scan()
        return partition, start
    digest, partitions, key = found
    if digest != crc32(_encode(asked)):
        raise _of_another_scan()
    if not key:
        return 0, b""
    last = asked.bucket + key
    partition = requests.partition_of(last)
    if partitions == requests.partitions or asked.is_in_group:
        return partition, last
    # The data has moved to a cluster that is divided in another way. What lay in the same partition
    # comes again, rather than that some of it is missing.
    return partition - partition % max(1, requests.partitions // partitions), b""


def _decoded(cursor: str) -> tuple[int, bytes] | tuple[int, int, bytes]:
    try:
        packed = base64.b64decode(f"{cursor}{'=' * (-len(cursor) % 4)}", b"-_", validate=True)
        return _decode_released(packed) if packed[:1] == _RELEASED else _decode(packed)
    except (TypeError, ValueError, msgspec.MsgspecError):
        raise InvalidRequest("not a cursor: pass the cursor of an earlier scan") from None


def _of_another_scan() -> InvalidRequest:
    return InvalidRequest(
        "a cursor of another scan: pass it with the same bucket, prefix, start, stop and reverse,"
        " or begin without one"
    )
