"""Which lines of a log are held back, at passed-in times."""

from __future__ import annotations

import random

from dynamo_py.runtime.observability.repeated_lines import (
    FACTS_MAX,
    MESSAGES_MAX,
    PAUSE_S,
    PERIOD_S,
    HeldBackLines,
    RepeatedLines,
)


def test_a_line_that_comes_back_after_a_pause_is_written_at_once() -> None:
    lines: RepeatedLines[str] = RepeatedLines()
    assert not lines.hold_back("down", "n1", "first", 0.0)
    assert not lines.hold_back("down", "n1", "second", PAUSE_S)
    assert lines.due(PAUSE_S + PERIOD_S) == []


def test_the_last_of_several_changing_lines_is_written_last() -> None:
    lines: RepeatedLines[str] = RepeatedLines()
    for second, state in enumerate(("up", "down", "up", "down", "up")):
        lines.hold_back(state, "n1", state, float(second))
    assert lines.due(4.0) == []
    assert lines.due(4.0 + PAUSE_S) == [
        HeldBackLines("down", 1, 3.0 + PAUSE_S),
        HeldBackLines("up", 2, 4.0 + PAUSE_S),
    ]


def test_held_back_lines_come_before_a_new_one_on_the_same_thing() -> None:
    lines: RepeatedLines[str] = RepeatedLines()
    for second, state in enumerate(("up", "suspect", "up", "suspect", "down")):
        lines.hold_back(state, "n1", state, float(second))
    assert [each.last for each in lines.earlier("n1", 4.0)] == ["up", "suspect"]
    assert lines.earlier("n1", 4.0) == lines.due(4.0, is_end=True) == []


def test_every_line_is_written_or_counted_and_few_are_written_whatever_is_logged() -> None:
    random_, lines = random.Random(1), RepeatedLines[int]()
    written = counted = 0
    seconds = 600
    for number in range(seconds * 100):
        message, fact, now_s = random_.randrange(5), random_.random(), number / 100
        written += not lines.hold_back(message, fact, number, now_s)
        if number % 100 == 0:
            due = lines.due(now_s)
            written += len(due)
            counted += sum(each.count - 1 for each in due)
    due = lines.due(seconds, is_end=True)
    assert written + len(due) + counted + sum(each.count - 1 for each in due) == seconds * 100
    assert written < 5 * 2 * (FACTS_MAX + 1) * (seconds / PERIOD_S + 1)


def test_memory_is_bounded_though_each_line_is_new() -> None:
    lines: RepeatedLines[int] = RepeatedLines()
    written = sum(not lines.hold_back(number, number, number, 0.0) for number in range(10_000))
    assert written == MESSAGES_MAX + FACTS_MAX + 1
    assert lines.due(PERIOD_S)[0].count == 10_000 - written
    assert lines.due(2 * PERIOD_S) == []
    assert lines._kinds == {}
