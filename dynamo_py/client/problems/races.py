"""Logs the calls whose results may be wrong after a race, a late attempt or an outage."""

from __future__ import annotations

from functools import lru_cache

from dynamo_py.client.problems.degraded import INTERVAL_S, LINES_MAX
from dynamo_py.client.values.shapes import CLASSES_CACHED_MAX, TypeShape, shape_of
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


def check_computed_fields(model: object) -> None:
    """Warn once if a merge by field can leave ``model`` with an outdated stored field."""
    _check_computed_fields(shape_of(model))


@lru_cache(CLASSES_CACHED_MAX)
def _check_computed_fields(model: TypeShape) -> None:
    for each in model.members():
        if any(field.is_computed and field.stored for field, _ in each.fields):
            log.warning(
                "the model has a computed field, which can be outdated in indexes, HTTP and exports"
                " after a merge by field: use the fields from which it is computed, or a strong"
                " bucket",
                model=repr(each.kind),
            )


def log_repeated_change(request: str) -> None:
    """Warn that an administrative ``request`` has succeeded after an attempt of unknown outcome."""
    log.warning(
        "an administrative change succeeded on a retry, and its earlier attempt may still undo a"
        " later change: check the result once all nodes respond",
        request=request,
    )
