"""Warns of the guesses by which a write or a merge may lose the content of a field."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from dynamo_py.causality import Sibling
from dynamo_py.causality.field_merge import doubtful_removals
from dynamo_py.causality.field_times import REMOVED_FIELDS_MAX
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.keys import SEPARATOR

INTERVAL_MS = 60_000
"""Length of the intervals in which a process logs each line only once."""
LINES_MAX = 256
"""Maximum number of recent lines that are remembered in order to omit their repeats."""
NAMES_CHARACTERS_MAX = 1000
"""Maximum length of the list of fields in one line."""

log = get_logger("dynamo_py.client.updates.by_field.guesses")


def warn_of_missing_hashes(routing_key: bytes) -> None:
    """Warn once for each bucket that a put has to assume that its own model has read the key."""
    _warn_once(
        "a put's context has no hashes, so a field that the reading model lacked is reset to its"
        ' default: use the context of a read with resolver="fields"',
        0,
        bucket=routing_key.partition(SEPARATOR)[0].decode(errors="replace"),
    )


def warn_of_doubtful_removals(key: str | bytes, values: Sequence[Sibling], now_ms: int) -> None:
    """Warn if the merge of a key's ``values`` omits a field that may never have been removed."""
    if fields := doubtful_removals(values):
        _warn_once(
            "a merge omits fields that may never have been removed, because the object remembers"
            f" only {REMOVED_FIELDS_MAX} removed fields: write them again if they are missing",
            now_ms // INTERVAL_MS,
            key=excerpt(key),
            fields=",".join(sorted(fields))[:NAMES_CHARACTERS_MAX],
        )


@lru_cache(LINES_MAX)
def _warn_once(event: str, _interval: int, **facts: str) -> None:
    log.warning(event, **facts)
