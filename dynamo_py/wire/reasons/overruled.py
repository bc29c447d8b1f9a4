"""The error with which clients and nodes reject a put by field under last-write-wins."""

from __future__ import annotations

from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.shell import command
from dynamo_py.wire.reasons.advice import advised


def overruled_by_property(bucket: str) -> InvalidRequest:
    """Return the error for a put that would discard the concurrent edits that it should keep."""
    error = InvalidRequest(
        f"cannot merge by field, because the bucket {bucket!r} has the property"
        " resolver=last_write_wins, with which this put would discard concurrent edits. Change the"
        " property: "
    )
    return advised(
        error,
        python=f'store.admin.set_bucket({bucket!r}, resolver="fields")',
        shell=command("bucket set", bucket, "resolver=fields"),
    )
