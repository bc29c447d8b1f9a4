"""The keys with several values: `Conflicts` lists them for people, `SiblingWarnings` warns of many.

Many siblings are a sign of writers that pass no context, whose puts will have to be refused. The
counters count every such put; the log names a key once an hour at most, and a bounded number of
keys an hour.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.siblings import Record
from dynamo_py.config import SIBLINGS_MAX
from dynamo_py.observability.log import get_logger
from dynamo_py.observability.printable import printable
from dynamo_py.wire.keys import SEPARATOR

AGAIN_MS = 3_600_000
"""How long after a warning the same key may be named again."""
NAMED_MAX = 100
"""About how many keys are named in that time."""
SHOWN_BYTES = 100
"""How much of a key's name is logged."""

KEYS_MAX = 1000
"""Further keys are noted once there is room."""

log = get_logger(__name__)


class Conflicts:
    """Keys whose copies were stored here since the start with more than one value."""

    def __init__(self) -> None:
        self.values: dict[bytes, int] = {}
        """How many values each key has."""

    def note(self, key: bytes, record: Record) -> None:
        """Note what is stored now. Needed for a record with several siblings, and for known keys.

        Counters, sets and maps merge by themselves, and are left out.
        """
        count = sum(each.value is not None and not data_type_of(each) for each in record.siblings)
        if count < 2:
            self.values.pop(key, None)
        elif key in self.values or len(self.values) < KEYS_MAX:
            self.values[key] = count

    def _check(self) -> None:
        assert len(self.values) <= KEYS_MAX
        assert all(count > 1 for count in self.values.values())


class SiblingWarnings:
    """Counts puts that leave many siblings, and logs their keys."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._warned_ms: dict[bytes, int] = {}
        """When each key was last named."""
        self.warned = 0
        """Puts that left many siblings."""
        self.refused = 0
        """Puts that were refused, as they would have left too many."""

    def note(self, key: bytes, count: int) -> None:
        """Note a put that has left ``count`` siblings, which are many."""
        self.warned += 1
        now_ms = self._wall_ms()
        if key not in self._warned_ms and len(self._warned_ms) >= NAMED_MAX:
            self._drop_before(now_ms - AGAIN_MS)
        warned_ms = self._warned_ms.get(key)
        if warned_ms is None and len(self._warned_ms) >= NAMED_MAX:
            return
        if warned_ms is not None and warned_ms <= now_ms < warned_ms + AGAIN_MS:
            return
        self._warned_ms[key] = now_ms
        log.warning(
            "many siblings: do its writers pass the context that they have read?",
            key=shown_key(key),
            siblings=count,
            refused_above=SIBLINGS_MAX,
        )

    def _drop_before(self, before_ms: int) -> None:
        self._warned_ms = {key: ms for key, ms in self._warned_ms.items() if ms > before_ms}

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return {
            "puts_with_many_siblings_total": self.warned,
            "puts_with_too_many_siblings_total": self.refused,
        }

    def _check(self) -> None:
        assert len(self._warned_ms) <= NAMED_MAX


def shown_key(key: bytes) -> str:
    """Bucket and key on one line, whatever bytes they are."""
    text = key[:SHOWN_BYTES].replace(SEPARATOR, b"/", 1).decode(errors="backslashreplace")
    return printable(text)
