"""What counts as growth."""

from __future__ import annotations

import pytest

from dyn_cli.framework.failures import Failed
from studies.soak import Sample, Usage, objectives


def samples(*, leak_mib: float = 0.0, more_files: int = 0) -> list[Sample]:
    """Those of a node in 1,200 s."""
    return [
        Sample(at_s, 100 + leak_mib * at_s / 1200, 40 + more_files * (at_s > 900), 3)
        for at_s in range(0, 1201, 10)
    ]


def verdicts(*nodes: list[Sample], disk: float = 1.5, lost: int = 0) -> list[bool]:
    usage = Usage()
    usage.nodes = {str(number): node for number, node in enumerate(nodes)}
    usage.disk_factors = [(100, 9.0), (1000, disk)]
    return [each.is_met for each in objectives(usage, from_s=300, to_s=1200, lost=lost)]


def test_the_node_that_grows_most_counts():
    assert verdicts(samples(), samples()) == [True] * 5
    assert verdicts(samples(), samples(leak_mib=30)) == [False, True, True, True, True]
    assert verdicts(samples(more_files=9), samples()) == [True, False, True, True, True]


def test_disks_count_after_the_first_minutes_and_every_lost_write_counts():
    assert verdicts(samples(), disk=2.1, lost=1) == [True, True, True, False, False]


def test_a_node_that_ran_for_a_moment_only_gives_no_result():
    with pytest.raises(Failed):
        verdicts(samples()[:31])
