"""Reading a change log in which damage has changed the key of a row."""

from __future__ import annotations

from contextlib import closing
from itertools import islice

import pytest

from damaged_stores import replace_bytes
from dynamo_py.storage.engine import KeyRange, RowChange, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.replica.change_log.rows import CHANGES, scan_rows


@pytest.mark.parametrize("is_reversed", [False, True])
@pytest.mark.parametrize("wrong", [b"row-0", b"row-1", b"row-3", b"row-9"])
def test_a_scan_lists_a_damaged_key_and_reaches_its_end(tmp_path, wrong, is_reversed):
    with closing(LoggedEngine(store := tmp_path / "store.sqlite3", "none")) as engine:
        engine.apply([RowChange(Space.META, CHANGES, b"row-%d" % n, b"v") for n in (1, 2, 3)])
    replace_bytes(tmp_path, b"row-2", wrong)
    with closing(LoggedEngine(store, "none")) as engine:
        for page_rows in (10, 2, 1):
            scan = scan_rows(engine, KeyRange(b"r", b"s", is_reversed), page_rows)
            rows = dict(islice(scan, 10))
            assert next(scan, None) is None
            assert rows == {b"row-1": b"v", b"row-3": b"v", wrong: None}
