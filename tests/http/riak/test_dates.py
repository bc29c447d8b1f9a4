"""In a strong bucket, a date that was served with one value never validates a later one."""

from __future__ import annotations

from random import Random

import pytest

from dynamo_py.causality import EMPTY, Dot, Sibling, encode_record, timestamp_at
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.server.http.riak.dates import delay_s, following_s
from dynamo_py.server.http.riak.found import found_in
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import Fetched


def read(record, now_ms):
    return found_in(
        b"k", Fetched(encode_record(record), now_ms, ["n1"], False, 1), BucketProperties()
    )


@pytest.mark.parametrize("seed", range(5))
def test_a_date_validates_only_the_value_that_it_was_served_with(seed):
    draw, record, now_ms, served_s = Random(seed), EMPTY, 1_000_000, 0
    for number in range(1, 100):
        write = Sibling(Dot(ORDERED, 0, number), b"v", timestamp_at(now_ms), b"%d" % number)
        record = record.update(record.context(), write)
        found = read(record, now_ms)
        assert found.validator_s > served_s
        assert read(record, now_ms + 1000).modified_s == found.validator_s, "usable within 1 s"
        now_ms += draw.choice([1, 50, 400, 1000, 2500])
        served_s = read(record, now_ms).modified_s
        assert served_s * 1000 <= now_ms


def test_a_write_waits_only_if_its_own_date_would_not_end_the_condition():
    assert delay_s(since_s=90, date_s=90, now_ms=100_250) == 0
    assert delay_s(since_s=100, date_s=100, now_ms=100_250) == 0
    assert delay_s(since_s=100, date_s=90, now_ms=100_250) == 0.75
    assert following_s(90, 101) > 100
    assert delay_s(since_s=101, date_s=101, now_ms=100_250) == 0.75, "this clock is behind"
    assert delay_s(since_s=200, date_s=90, now_ms=100_250) == 0
