"""Positions never change, and partitions are their top bits."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ring import check_partitions, group_of, partition_of, partitions_of, position, position_of

POWERS = [2**exponent for exponent in range(17)]

GOLDEN = [
    (b"default", b"foo", 13545870584905325771, 187),
    (b"carts", b"alice", 14364202662834376535, 199),
    (b"", b"", 5048724184180415669, 70),
    (b"b", b"\x00\xff" * 40, 860911064408904700, 11),
]


@pytest.mark.parametrize(("bucket", "key", "expected", "partition"), GOLDEN)
def test_positions_are_those_by_which_data_was_placed(
    bucket: bytes, key: bytes, expected: int, partition: int
) -> None:
    assert position(bucket, key) == expected
    assert position_of(bucket + b"\0" + key) == expected
    assert partition_of(expected, 256) == partition


@given(
    st.lists(st.tuples(st.sampled_from([b"b", b"sorted/b", b"strong/sorted/b"]), st.binary())),
    st.sampled_from(POWERS),
)
def test_keys_have_the_same_partitions_in_a_batch(
    names: list[tuple[bytes, bytes]], partitions: int
) -> None:
    keys = [bucket + b"\0g/" + key for bucket, key in names]
    expected = [partition_of(position_of(key), partitions) for key in keys]
    assert partitions_of(keys, partitions) == expected


@given(st.integers(0, 2**64 - 1), st.sampled_from(POWERS))
def test_a_partition_is_the_top_bits_of_a_position(place: int, partitions: int) -> None:
    bits = format(place, "064b")[: partitions.bit_length() - 1]
    assert partition_of(place, partitions) == int(bits or "0", 2)


def test_every_power_of_two_up_to_65536_is_a_number_of_partitions() -> None:
    for partitions in POWERS:
        check_partitions(partitions)


@pytest.mark.parametrize("partitions", [-2, -1, 0, 3, 6, 100, 65535, 131072])
def test_any_other_number_of_partitions_is_refused(partitions: int) -> None:
    with pytest.raises(ValueError, match="power of two"):
        check_partitions(partitions)


@pytest.mark.parametrize("kind", ["sorted", "strong/sorted"])
def test_a_group_of_a_sorted_bucket_has_one_position(kind):
    bucket = f"{kind}/orders".encode()
    of_group = position(bucket, b"ann")
    assert position(bucket, b"ann/2026-12-01") == of_group == position(bucket, b"ann/a/b")
    assert position(bucket, b"anna") != of_group != position(bucket, b"bob/2026-12-01")
    assert position(b"plain/orders", b"ann/1") != position(b"plain/orders", b"ann/2")


@given(st.binary(min_size=1, max_size=20))
def test_a_group_is_the_key_up_to_its_first_slash(key):
    assert group_of(b"sorted/b\0" + key) == b"sorted/b\0" + key.split(b"/")[0]
