"""Logs the calls whose results may be wrong after a race, a late attempt or an outage."""

from __future__ import annotations

from functools import lru_cache

from dynamo_py.client.problems.degraded import INTERVAL_S, LINES_MAX
from dynamo_py.runtime.observability.log import get_logger

SHARED_LANE = (
    "a write is retried after a pause and a new connection, and may be applied twice if this"
    " process was restored from a memory image: in that case, open the store after the restore"
)

log = get_logger("dynamo_py.client.problems.races")


def log_race(event: str, call: str, bucket: str, now_s: float) -> None:
    """Warn about a kind of ``call`` in a bucket, at most once in each `INTERVAL_S`."""
    _log_once(event, call, bucket, now_s // INTERVAL_S)


@lru_cache(maxsize=LINES_MAX)
def _log_once(event: str, call: str, bucket: str, _interval: float) -> None:
    log.warning(event, call=call, bucket=bucket)


def log_repeated_change(request: str) -> None:
    """Warn that an administrative ``request`` has succeeded after an attempt of unknown outcome."""
    log.warning(
        "an administrative change succeeded on a retry, and its earlier attempt may still undo a"
        " later change: check the result once all nodes respond",
        request=request,
    )
