"""The loader tells a stored, a missing and a damaged row apart."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest

from dynamo_py.errors import Damaged, StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.state_rows import load_state


def load(store, **given):
    decode = msgspec.msgpack.Decoder(int).decode
    return load_state(store, b"key", decode, missing="missing", damaged="damaged", **given)


def store_with(row: bytes, partition: int = 0) -> MemoryEngine:
    store = MemoryEngine()
    store.apply([RowChange(Space.META, partition, b"key", row)])
    return store


def test_a_row_is_found_only_in_its_partition():
    store = store_with(msgspec.msgpack.encode(7), partition=3)
    assert load(store, partition=3) == 7
    assert load(store) == "missing"


@pytest.mark.parametrize("row", [b"", b"\xc1", msgspec.msgpack.encode("seven")])
def test_a_row_that_cannot_be_decoded_is_damaged(row):
    assert load(store_with(row)) == "damaged"


def test_a_row_that_the_store_reports_as_corrupt_is_damaged():
    assert load(Mock(get=Mock(side_effect=Damaged("wrong checksum")))) == "damaged"


def test_a_failing_disk_is_not_mistaken_for_damage():
    with pytest.raises(StorageError):
        load(Mock(get=Mock(side_effect=StorageError("the disk does not answer"))))
