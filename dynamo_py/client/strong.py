"""Argument checks and error messages for strong (linearizable) buckets.

In a strong bucket, a majority of a key's replicas decides each change. There are no siblings and no
quorums to choose, so the client rejects resolvers and quorum arguments. A rejected write reports
the key's current state.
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
from dynamo_py.wire.reasons.advice import advised


def warn_of_wrong_order(bucket: object) -> None:
    """Warn about a bucket named ``sorted/strong/…``, which looks strong but is not.

    This is only a warning because earlier releases allowed such names.
    """
    if isinstance(bucket, str) and bucket.startswith(SORTED + STRONG):
        warnings.warn(
            f"a bucket {SORTED}{STRONG}… is not strong: write {STRONG}{SORTED}…", stacklevel=3
        )


def refuse_resolver(resolver: object) -> None:
    """Raise `InvalidRequest` unless ``resolver`` is None."""
    if resolver is not None:
        raise InvalidRequest("a strong bucket has no siblings to merge: leave the resolver out")


def refuse_quorums(**quorums: QuorumLike) -> None:
    """Raise `InvalidRequest` unless all ``quorums`` are None."""
    for name, quorum in quorums.items():
        if quorum is not None:
            text = f"{name}: a majority decides in a strong bucket: leave {name} out"
            if name != "r":
                raise InvalidRequest(text)
            effect = "reads a single copy, which may be old"
            raise advised(
                InvalidRequest(text),
                python=f"; get(key, r=1) {effect}",
                shell=f"; `dyn-cli get KEY --r 1` {effect}",
            )


def read_quorum(r: QuorumLike, pr: QuorumLike) -> Quorum:
    """Return the quorum for a get in a strong bucket.

    Only the default, which reads the value that a majority has decided, and ``r=1``, which reads a
    single replica, are allowed.
    """
    refuse_quorums(r=None if r == 1 else r, pr=pr)
    return properties.read_quorum(r, pr)


def write_quorum(w: QuorumLike, dw: QuorumLike, pw: QuorumLike) -> Quorum:
    """Return the quorum for a write in a strong bucket. Only ``w="everywhere"`` may be given."""
    refuse_quorums(w=None if w == "everywhere" else w, dw=dw, pw=pw)
    return properties.write_quorum(w, dw, pw)


def too_large(data: bytes) -> InvalidRequest:
    """Return the error for a value that is larger than `STRONG_VALUE_BYTES_MAX`."""
    return InvalidRequest(
        f"a value in a strong bucket has at most {STRONG_VALUE_BYTES_MAX} bytes; this one has"
        f" {len(data)}: store it in another bucket, and its key here"
    )


def siblings_from_before(key: str | bytes, count: int) -> SiblingsFound:
    """Return the error for a key whose siblings date from a release without strong buckets."""
    return SiblingsFound(
        f"{key!r} has {count} values from before its bucket was strong: get them, and put one in"
        " their place, with that context",
        count=count,
    )


def found_by(error: ConditionFailed) -> Fetched | None:
    """Return the key's current state from a failed compare-and-set, in the form of a get's reply.

    Returns None if the node did not include the state.
    """
    # A node always sends its time with the state. An empty record means that the key has none.
    if not error.now_ms:
        return None
    record = base64.b64decode(error.record) or None
    # The error does not say which replicas were read, so those fields stay empty.
    return Fetched(record, error.now_ms, [], False, 0)


def refusal(put: Put, error: ConditionFailed, found: Fetched) -> ConditionFailed:
    """Return a copy of ``error`` whose message explains why ``put`` failed and what to do next."""
    # A conditional put without a context requires that the key has no value.
    if not put.context:
        message = "the key already has a value"
    elif not _has_value(found):
        message = "the value that you read has been deleted, or has expired"
    elif _is_unrelated_context(put, found):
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


def _is_unrelated_context(refused: Put, found: Fetched) -> bool:
    """Return whether the key's record has none of the writes that the put's context covers."""
    seen = write_ids_of(decode_context(refused.context).seen)
    record = EMPTY if found.record is None else decode_record(found.record)
    return bool(seen) and not any(map(record.has_write, seen))
