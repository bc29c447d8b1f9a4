"""The conversion of the arguments of `dyn-cli find` to those of `Bucket.find`."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal

import pytest

from dyn_cli.data import find
from dynamo_py.client.scans.conditions import ANY

NOON = datetime(2027, 1, 5, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("field", "written", "parse", "meant"),
    [
        ("a", (None, "5", None), False, [5, None]),
        ("a", (None, None, "x"), False, [None, "x"]),
        ("a", ("2027-01-05T12:00:00Z", None, None), False, ["2027-01-05T12:00:00Z"]),
        ("a", ("[1]", None, None), False, ["[1]"]),
        ("a", ("2027-01-05T12:00:00Z", None, None), True, [(NOON,), ANY]),
        ("a", (None, "9.50", None), True, [(Decimal("9.5"),), ()]),
        ("a+b", ('["new", "2027-01-05 12:00"]', None, '["new"]'), False, [("new", NOON), ("new",)]),
    ],
)
def test_times_and_decimals_are_parsed_on_request_and_in_arrays(field, written, parse, meant):
    assert find._range(field, *written, parse=parse) == meant
