"""A new primary's log takes the downtimes of the primary that it displaces, not the giver's."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from builders import build_context
from dynamo_py.background.copying.departing_logs import DepartingLogs
from dynamo_py.storage.replica.change_log.clock import LogClock
from dynamo_py.storage.replica.change_log.rows import Coverage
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


OUTAGE = ((10, 20),)


def log_after_transfer(me, was, now, *, replaces_giver):
    """Return the coverage of a receiver that could reach no primary except its giver."""
    logs = {0: Coverage(1, 100, OUTAGE)}
    clock = LogClock(lambda: 100, lambda start, end: None)
    log = SimpleNamespace(entries=None, coverage=logs, cover=logs.__setitem__, clock=clock)
    view = SimpleNamespace(me=me, up={b"giver"}, preference_list=placement(*was).preference_list)
    departing = DepartingLogs(build_context(view=lambda: view), anti_entropy=None, log=log)
    extend = departing.extend_in_transfer
    trio.run(lambda: extend(0, b"giver", may_copy=True, replaces_giver=replaces_giver))
    view.placement = placement(*now)
    departing.on_placement(placement(*was))
    return logs[0]


@pytest.mark.parametrize("silent", [[], [b"a"], [b"z"], [b"a", b"z"]], ids=str)
def test_exactly_one_of_a_givers_receivers_keeps_its_downtime(silent):
    receivers = [b"new%d" % at for at in range(len(silent) + 1)]
    was, now = [b"stays", b"giver", *silent], [b"stays", *receivers]
    logs = [log_after_transfer(me, was, now, replaces_giver=False) for me in receivers]
    found = sorted((each.downtimes, each.gaps) for each in logs)
    assert found == [((), OUTAGE)] * len(silent) + [(OUTAGE, ())]


@pytest.mark.parametrize("me", [b"new0", b"new1"])
def test_a_downtime_is_kept_if_the_giver_may_have_stopped_its_log(me):
    log = log_after_transfer(me, [b"giver", b"silent"], [b"new0", b"new1"], replaces_giver=True)
    assert log.downtimes == OUTAGE
