"""A new primary's log takes the downtimes of the primary that it displaces, not the giver's."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from builders import build_context
from dynamo_py.copying.departing_logs import DepartingLogs
from dynamo_py.replica.change_log.clock import LogClock
from dynamo_py.replica.change_log.rows import Coverage
from dynamo_py.wire.peer.change_log import LogEntries


def placement(*primaries):
    return SimpleNamespace(
        partitions_of=lambda node: {0},
        preference_list=lambda partition: SimpleNamespace(primaries=primaries),
    )


@pytest.mark.parametrize(
    ("of_displaced", "downtimes", "gaps"),
    [(None, (), ((10, 20),)), (((30, 40),), ((30, 40),), ()), (((90, 500),), ((90, 500),), ())],
    ids=["silent", "answered", "clock ahead"],
)
def test_the_givers_downtime_is_replaced(of_displaced, downtimes, gaps):
    logs = {0: Coverage(1, 100, ((10, 20),))}
    clock = LogClock(lambda: 100, lambda start, end: None)
    log = SimpleNamespace(entries=None, coverage=logs, cover=logs.__setitem__, clock=clock)
    view = SimpleNamespace(me=b"new", placement=placement(b"giver", b"new"))
    departing = DepartingLogs(build_context(view=lambda: view), anti_entropy=None, log=log)
    departing.note_takeover(0, b"giver")
    if of_displaced is not None:
        departing._displaceable[0].logs[b"old"] = LogEntries([], 600, False, 1, of_displaced, [])
    departing.on_placement(placement(b"giver", b"old"))
    assert (logs[0].downtimes, logs[0].gaps) == (downtimes, gaps)
    assert all(end <= clock.now() for _, end in downtimes)
