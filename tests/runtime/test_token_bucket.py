"""`TokenBucket` allows a burst, and then a steady rate."""

from __future__ import annotations

from dynamo_py.runtime.token_bucket import TokenBucket


def test_tokens_accrue_at_their_rate_up_to_the_maximum():
    bucket = TokenBucket(4, 10)
    assert [sum(bucket.take(now_s) for _ in range(50)) for now_s in (0, 1, 100)] == [10, 4, 10]
