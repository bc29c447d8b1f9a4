"""Tags that are slow to convert are disabled, and everything else decodes as usual."""

from __future__ import annotations

import random
from decimal import Decimal
from fractions import Fraction

import cbor2
import pytest
from cbor2 import CBORTag

from dynamo_py.wire.costly_cbor import is_cheap_to_display, without_costly_tags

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
    # With string references, a repeated decimal refers to the digits of its first occurrence.
    value = [*ORDINARY, *({f"{n}": Decimal(n) / 7} for n in range(300) for _ in range(2))]
    for option in ("canonical", "value_sharing", "indefinite_containers", "string_referencing"):
        data = cbor2.dumps(value, **{option: True})
        assert without_costly_tags(data) == data
        assert is_cheap_to_display(data)


def doubled(times):
    """Return an array that holds the same array twice, which does so too, and so on."""
    references = (cbor2.dumps(CBORTag(29, number)) for number in range(times - 1, 0, -1))
    return b"\xd8\x1c\x82" * times + b"\0\0" + b"".join(references)


@pytest.mark.parametrize(
    "data",
    [
        b"\xa1" + doubled(22) + b"\0",
        b"\xd9\x01\x02" + doubled(22),
        cbor2.dumps([HUGE] * 100, string_referencing=True),
    ],
    ids=["key", "set", "integer"],
)
def test_references_are_not_hashed_or_converted_without_a_limit(data):
    assert without_costly_tags(data) != data


def test_other_references_are_decoded_but_not_displayed():
    integers = [CBORTag(28, 7**4000), *[CBORTag(29, 0)] * 1000]
    keys = cbor2.dumps([{"k" * 1000: 0}] * 1000, string_referencing=True)
    for data in (doubled(22), cbor2.dumps(integers), keys, b"\xd8\x1c\x81\xd8\x1d\0"):
        assert without_costly_tags(data) == data
        assert not is_cheap_to_display(data)


@pytest.mark.parametrize(
    "costly",
    [
        *(CBORTag(tag, [1, HUGE]) for tag in (4, 5, 30)),
        CBORTag(30, [-HUGE, 3]),
        CBORTag(35, "(?i)[\0-\uffff]"),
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


def test_damaged_data_raises_no_error():
    draw = random.Random(1)
    for _ in range(2000):
        data = bytes(draw.choices(b"\0\x01\x04\x1b\x41\x5f\x82\xc2\xc4\xd8\xd9\xff", k=8))
        assert len(without_costly_tags(data)) <= len(data)
