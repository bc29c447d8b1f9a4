"""Warns of the guesses by which a write or a merge may lose the content of a field."""

from __future__ import annotations

from functools import lru_cache

from dynamo_py.runtime.observability.log import get_logger

INTERVAL_MS = 60_000
"""Length of the intervals in which a process logs each line only once."""
LINES_MAX = 256
"""Maximum number of recent lines that are remembered in order to omit their repeats."""

log = get_logger("dynamo_py.client.updates.by_field.guesses")


def warn_of_reset(field: str, now_ms: int) -> None:
    """Warn that a put replaces a stored field by a default, which may be no edit."""
    _warn_once(
        "a put resets a field to its default, which is wrong if the model that read the key lacked"
        ' the field: use the context of a read with resolver="fields"',
        now_ms // INTERVAL_MS,
        field=field,
    )


@lru_cache(LINES_MAX)
def _warn_once(event: str, _interval: int, **facts: str) -> None:
    log.warning(event, **facts)
