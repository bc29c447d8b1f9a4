"""Logs the degraded results that have no flag of their own, such as the value of a counter.

An exception, or a Python warning that a program may turn into one, would make a call fail that is
meant to stay available.
"""

from __future__ import annotations

from functools import lru_cache

from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.keys import SEPARATOR

INTERVAL_S = 60
"""Length of the intervals in which a process logs one line for each bucket and kind of result."""
LINES_MAX = 256
"""Maximum number of recent lines that are remembered in order to omit their repeats."""

log = get_logger("dynamo_py.client.problems.degraded")


def log_degraded(result: str, key: bytes, now_s: float) -> None:
    """Warn about a kind of ``result`` in the bucket of the routing key or prefix ``key``."""
    _log_once(result, key.partition(SEPARATOR)[0], now_s // INTERVAL_S)


@lru_cache(maxsize=LINES_MAX)
def _log_once(result: str, bucket: bytes, _interval: float) -> None:
    log.warning(
        "a result is degraded, and may be incomplete until the replicas are back and in sync",
        result=result,
        bucket=bucket.decode(errors="replace"),
    )
