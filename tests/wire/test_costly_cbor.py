"""Tags that are slow to convert are disabled, and everything else decodes as usual."""

from __future__ import annotations

import random
import re
from decimal import Decimal
from fractions import Fraction

import cbor2
import pytest
from cbor2 import CBORTag

from dynamo_py.wire.costly_cbor import without_costly_tags

HUGE = 7**20_000
ORDINARY = [
    Decimal("9.50"),
    Decimal("1" * 4000),
    Fraction(-1, 3),
    "Ăę" * 9,
    b"\xc4\x82\xd8\x1e",
    HUGE,
]


def test_ordinary_values_are_unchanged():
    for value in (ORDINARY, re.compile("a+")):
        for option in ("canonical", "value_sharing", "indefinite_containers"):
            data = cbor2.dumps(value, **{option: True})
            assert without_costly_tags(data) == data


@pytest.mark.parametrize(
    "costly",
    [
        *(CBORTag(tag, [1, HUGE]) for tag in (4, 5, 30)),
        CBORTag(30, [-HUGE, 3]),
        CBORTag(30, [Fraction(1, 3), 3]),
        CBORTag(35, "a" * 5000),
        CBORTag(36, "a: b\n" * 1000),
    ],
    ids=lambda each: str(each.tag),
)
def test_only_the_costly_item_is_left_unconverted(costly):
    first, *rest = cbor2.loads(without_costly_tags(cbor2.dumps([costly, *ORDINARY])))
    assert (type(first), rest) == (CBORTag, ORDINARY)


@pytest.mark.parametrize("head", [b"\xd8\x04\x82", b"\xd9\0\x04\x82", b"\xc4\x98\x02"])
def test_a_longer_encoding_does_not_hide_a_costly_item(head):
    data = head + b"\x01" + cbor2.dumps(HUGE)
    assert type(cbor2.loads(without_costly_tags(data))) is CBORTag


def test_damaged_data_keeps_its_length():
    draw = random.Random(1)
    for _ in range(2000):
        data = bytes(draw.choices(b"\0\x01\x04\x1b\x41\x5f\x82\xc2\xc4\xd8\xd9\xff", k=8))
        assert len(without_costly_tags(data)) == len(data)
