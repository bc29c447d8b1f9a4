"""Strong buckets: what a client refuses there, and what a refused write tells of its key.

A majority of a key's replicas decides each change, so there are no siblings, and no quorum is left
to choose.
"""

from __future__ import annotations

import base64
import warnings

from dynamo_py.causality import EMPTY, decode_context, decode_record
from dynamo_py.causality.attempts import write_ids_of
from dynamo_py.client import properties
from dynamo_py.client.properties import QuorumLike
from dynamo_py.config import STRONG_VALUE_BYTES_MAX
from dynamo_py.errors import ConditionFailed, InvalidRequest, SiblingsFound
from dynamo_py.wire.client.buckets import SORTED, STRONG
from dynamo_py.wire.client.values import Fetched, Put, Quorum


def warn_of_wrong_order(bucket: object) -> None:
    """Warn of a name that looks strong, and is not. Earlier releases allowed it."""
    if isinstance(bucket, str) and bucket.startswith(SORTED + STRONG):
        warnings.warn(
            f"a bucket {SORTED}{STRONG}… is not strong: write {STRONG}{SORTED}…", stacklevel=3
        )


def refuse_resolver(resolver: object) -> None:
    """Raise `InvalidRequest` for a resolver that is given."""
    if resolver is not None:
        raise InvalidRequest("a strong bucket has no siblings to merge: leave the resolver out")


def refuse_quorums(**quorums: QuorumLike) -> None:
    """Raise `InvalidRequest` for a quorum that is given."""
    for name, quorum in quorums.items():
        if quorum is not None:
            more = "; get(key, r=1) reads a single copy, which may be old" if name == "r" else ""
            raise InvalidRequest(
                f"{name}: a majority decides in a strong bucket: leave {name} out{more}"
            )


def read_quorum(r: QuorumLike, pr: QuorumLike) -> Quorum:
    """As `properties.read_quorum`: a single copy, or what a majority has decided."""
    refuse_quorums(r=None if r == 1 else r, pr=pr)
    return properties.read_quorum(r, pr)


def write_quorum(w: QuorumLike, dw: QuorumLike, pw: QuorumLike) -> Quorum:
    """As `properties.write_quorum`, of which there is one only."""
    refuse_quorums(w=w, dw=dw, pw=pw)
    return properties.write_quorum(w, dw, pw)


def too_large(data: bytes) -> InvalidRequest:
    """The error for a value of more than `STRONG_VALUE_BYTES_MAX`."""
    return InvalidRequest(
        f"a value in a strong bucket has at most {STRONG_VALUE_BYTES_MAX} bytes; this one has"
        f" {len(data)}: store it in another bucket, and its key here"
    )


def siblings_from_before(key: str | bytes, count: int) -> SiblingsFound:
    """The error for a key that has siblings from a release without strong buckets."""
    return SiblingsFound(
        f"{key!r} has {count} values from before its bucket was strong: get them, and put one in"
        " their place, with that context",
        count=count,
    )


def found_by(error: ConditionFailed) -> Fetched | None:
    """What there is now, as a get returns it; None where the node has not said it."""
    if not error.now_ms:
        return None
    record = base64.b64decode(error.record) or None
    return Fetched(record, error.now_ms, [], False, 0)


def refusal(put: Put, error: ConditionFailed, found: Fetched) -> ConditionFailed:
    """``error`` for the caller: with advice on what to do next."""
    if not put.context:
        message = "the key already has a value"
    elif not _has_value(found):
        message = "the value that you read has been deleted, or has expired"
    elif _knows_nothing_of(put, found):
        message = (
            "this context is of another key, or the key has been written since it was read: pass"
            " the context of a new get of this key"
        )
    else:
        message = "the key has been written since it was read: retry from its present value"
    return ConditionFailed(
        message,
        record=error.record,
        now_ms=error.now_ms,
        age_ms=error.age_ms,
        waiters_ahead=error.waiters_ahead,
        outcome=error.outcome,
    )


def _has_value(found: Fetched) -> bool:
    return found.record is not None and bool(decode_record(found.record).values(found.now_ms))


def _knows_nothing_of(refused: Put, found: Fetched) -> bool:
    """Whether the key remembers none of the writes that the context of a put has seen."""
    seen = write_ids_of(decode_context(refused.context).seen)
    record = EMPTY if found.record is None else decode_record(found.record)
    return bool(seen) and not any(map(record.has_write, seen))
