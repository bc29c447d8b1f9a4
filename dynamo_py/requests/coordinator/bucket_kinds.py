"""Rejects the requests that a kind of bucket, or a member's release, does not support."""

from __future__ import annotations

from dynamo_py.causality.attempts import TIMESTAMP_BYTES
from dynamo_py.causality.data_types import DATA_TYPES, END, EXPIRE, TYPE_FIELD
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import STRONG_VALUE_BYTES_MAX, VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.ring import is_sorted
from dynamo_py.storage.replica.data_types import COUNTER, STATE_BYTES_MAX
from dynamo_py.wire.client.values import EVERYWHERE, Get, Put, Quorum, Scan
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.levels import (
    LEVEL_WITH_BOUNDS,
    LEVEL_WITH_EXPIRE,
    LEVEL_WITH_FIELDS,
    LEVEL_WITH_SORTED,
    LEVEL_WITH_STRONG,
)
from dynamo_py.wire.reasons.advice import advised

_EVERYWHERE = Quorum(EVERYWHERE)


def check_put(put: Put, view: ClusterView) -> None:
    """Reject an oversized value, an invalid option, or fields that an older member cannot read."""
    if is_sorted(put.key):
        check_sorted(put.key, view, is_new=put.value is not None)
    if put.value is not None and len(put.value) > VALUE_BYTES_MAX:
        raise InvalidRequest(
            f"a value has at most {VALUE_BYTES_MAX} bytes; this one has {len(put.value)}"
        )
    # `END` and `EXPIRE` are changes of the expiry time, which are sent like changes of a CRDT.
    if put.data_type and (put.data_type not in (*DATA_TYPES, END, EXPIRE) or put.value is None):
        raise InvalidRequest(f"{put.data_type!r} is no data type: {', '.join(DATA_TYPES)}")
    if put.repeats_delete and put.value is not None:
        raise InvalidRequest("a put that repeats a delete cannot have a value")
    if put.data_type == EXPIRE:
        check_expire(put, view)
    if put.fields or put.data_type:
        view.require_support(LEVEL_WITH_FIELDS, "named fields", if_unknown="reject")
    if put.bounds is not None:
        check_bounds(put, view)


def check_strong(message: Get | Put, view: ClusterView) -> None:
    """Raise an error if ``message`` is not a valid request for a strong bucket."""
    # A quorum option that is not set is 0. The only one that a strong request may set is
    # w="everywhere".
    if any(message.quorum) and not (isinstance(message, Put) and message.quorum == _EVERYWHERE):
        text = "a majority decides in a strong bucket: leave the quorum out, or read one copy with "
        raise advised(InvalidRequest(text), python="r=1", shell="--r 1")
    if isinstance(message, Put) and _is_too_large(message):
        raise InvalidRequest(
            f"a value in a strong bucket has at most {STRONG_VALUE_BYTES_MAX} bytes; this one has"
            f" {len(message.value or b'')}: put it into another bucket, and its key here"
        )
    view.require_support(LEVEL_WITH_STRONG, "strong buckets", if_unknown="allow")


def _is_too_large(put: Put) -> bool:
    # `TYPE_FIELD` marks the whole state of a counter, set or map, as a restore writes it. Such a
    # state may have grown beyond the limit for plain values.
    is_state = TYPE_FIELD in put.fields
    return len(put.value or b"") > (STATE_BYTES_MAX if is_state else STRONG_VALUE_BYTES_MAX)


def check_sorted(key: bytes, view: ClusterView, *, is_new: bool = False) -> None:
    """If ``key`` is in a sorted bucket, raise an error if a member is too old for such buckets.

    If ``is_new`` is true, also reject a key whose group name is empty.
    """
    if not is_sorted(key):
        return
    view.require_support(LEVEL_WITH_SORTED, "sorted buckets", if_unknown="allow")
    key_in_bucket = key.partition(SEPARATOR)[2]
    if is_new and key_in_bucket.startswith(b"/"):
        raise InvalidRequest(
            "a key in a sorted bucket does not begin with '/', since the text before the first one"
            f" names its group: write 'GROUP{key_in_bucket.decode(errors='replace')}'"
        )


def check_scan(scan: Scan, view: ClusterView) -> None:
    """Reject a scan for which members with an older release would return the wrong keys."""
    check_sorted(scan.prefix, view)
    if scan.low or scan.high or scan.reverse:
        feature = "scans with a start, a stop or in reverse"
        view.require_support(LEVEL_WITH_SORTED, feature, if_unknown="allow")


def check_bounds(put: Put, view: ClusterView) -> None:
    """Raise an error unless the nodes can enforce the bounds of ``put``."""
    # `is_decided` means that the key is in a strong bucket.
    if not put.is_decided or put.data_type != COUNTER:
        raise InvalidRequest(
            "only a counter in a strong bucket can have a minimum or a maximum, because other"
            " buckets accept concurrent additions independently: name the bucket strong/…"
        )
    minimum, maximum = put.bounds or (None, None)
    if minimum is not None and maximum is not None and minimum > maximum:
        raise InvalidRequest(f"minimum: {minimum} is above the maximum of {maximum}")
    feature = "counters with a minimum or a maximum"
    view.require_support(LEVEL_WITH_BOUNDS, feature, if_unknown="allow")


def check_expire(put: Put, view: ClusterView) -> None:
    """Raise an error unless ``put`` is a valid change of an expiry time that all members merge."""
    if not put.is_decided and len(put.value or b"") != TIMESTAMP_BYTES:
        raise InvalidRequest(f"the value of an expire is a timestamp of {TIMESTAMP_BYTES} bytes")
    view.require_support(LEVEL_WITH_EXPIRE, "calls of expire", if_unknown="allow")
