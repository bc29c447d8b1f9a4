"""The answers that settle a forced removal."""

from __future__ import annotations

import pytest

from dynamo_py.purging.neighbourhoods.removals import settled_among


# The members are a and b. X was removed before Y.
@pytest.mark.parametrize(
    ("informed", "settled"),
    [
        ({"X": "ab", "Y": "ab"}, "XY"),
        ({"X": "abY", "Y": "a"}, "X"),
        ({"X": "ab", "Y": "a"}, ""),
        ({"X": "ab"}, ""),
    ],
)
def test_removing_a_silent_member_does_not_count_as_its_answer(informed, settled):
    answers = {node: set(members) for node, members in informed.items()}
    assert settled_among(answers, set("abXY")) == list(settled)
