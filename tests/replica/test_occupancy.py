"""The partitions that may have a bucket's records, compared with the records themselves."""

from __future__ import annotations

from random import Random

from dynamo_py.storage.replica import occupancy
from dynamo_py.wire.bitmaps import bitmap_of


def test_no_partition_with_a_record_is_ever_left_out(monkeypatch):
    monkeypatch.setattr(occupancy, "TRACKED_BUCKETS_MAX", 3)
    random, stored = Random(1), set()
    known = occupancy.Occupancy(is_empty=True)
    for _ in range(1000):
        bucket, partition = random.choice([b"a", b"ab", b"b", b"c", b"d"]), random.randrange(6)
        if random.random() < 0.3:
            known.add(bucket, partition)
            stored.add((bucket, partition))
        else:
            stored.discard((bucket, partition))
            known.remove(bucket, partition)
            assert not known.candidates(bucket + b"\0") >> partition & 1
            known.remove_all(bitmap_of({partition} - {at for _, at in stored}))
        for name, at in stored:
            assert all(known.candidates(each) >> at & 1 for each in (b"", name[:1], name + b"\0k"))
