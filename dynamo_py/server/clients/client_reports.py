"""Checks the problems that a client reports about itself, and counts the valid ones. No I/O.

Any user may send a report, so none of its text is trusted. An unknown kind or operation is dropped,
because it may come from a later release. A name that the user may not use is left out.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.config import BUCKET_BYTES_MAX
from dynamo_py.server.clients.client_loads import Client
from dynamo_py.server.clients.recent_problems import ProblemSource, RecentProblems
from dynamo_py.wire.client.buckets import may_read_any
from dynamo_py.wire.client.vitals import (
    DELAYED,
    QUEUED,
    REPORTED_ERRORS,
    REPORTED_OPERATIONS,
    REPORTED_PROBLEMS_MAX,
    SLOW,
    ReportProblems,
)
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.locks import LOCK_PREFIX
from dynamo_py.wire.rights import Rights

TIMES_MAX = 10_000
"""Maximum number of calls that one entry of a report stands for."""
TOOK_S_MAX = 3600.0


def record_report(
    recent: RecentProblems,
    report: ReportProblems,
    client: Client,
    rights: Rights,
    name_of: Callable[[bytes], str],
) -> None:
    """Count a report in ``recent``. ``name_of`` returns a member's name for its id, or ""."""
    for each in report.problems[:REPORTED_PROBLEMS_MAX]:
        is_known = each.kind in REPORTED_ERRORS or each.kind in (SLOW, DELAYED, QUEUED)
        if not (is_known and each.operation in REPORTED_OPERATIONS and each.times):
            continue
        bucket = _bucket_of(each.scope, rights)
        is_lock = each.scope.startswith(LOCK_PREFIX) and each.scope.startswith(rights.read)
        recent.record(
            ProblemSource(each.kind, each.operation, *client, bucket, True, name_of(each.node)),
            key=each.scope if is_lock else b"",
            took_s=min(each.longest_ms / 1000, TOOK_S_MAX),
            times=min(each.times, TIMES_MAX),
        )


def _bucket_of(scope: bytes, rights: Rights) -> str:
    name, separator, _ = scope[: BUCKET_BYTES_MAX + 1].partition(SEPARATOR)
    bucket = name.decode(errors="replace")
    return bucket if separator and bucket.isprintable() and may_read_any(rights, bucket) else ""
