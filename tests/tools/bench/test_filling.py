"""A node serves the records that the benchmarks write straight into its tables."""

from __future__ import annotations

from pathlib import Path

from bench.filling import BUCKET, fill, key_of, value_of
from dynamo_py.sync import open_node


def test_a_filled_node_reads_counts_and_overwrites_its_keys(tmp_path: Path):
    with open_node(tmp_path / "node", partitions=16):
        pass
    fill(tmp_path / "node", 500, partitions=16)
    with open_node(tmp_path / "node") as node:
        bucket = node.store.bucket(BUCKET)
        assert bucket.count() == 500
        found = bucket.get(key_of(499))
        assert found.one() == value_of(499)
        bucket.put(key_of(499), b"new", context=found.context)
        assert bucket.get(key_of(499)).one() == b"new"
