"""Exports of releases 0.3 to 0.5 import unchanged.

``export-1`` has two buckets as release 0.3 exported them, and ``stored.jsonl`` has the bytes that
its node held. Some cells start with an apostrophe, which later releases use as an escape.
``export-2`` is the same for release 0.4, and ``export-3`` for release 0.5. The latter has indented
JSON, and values that end with the mark of a class with bytes.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dyn_cli.files.plans import ImportOptions, find_plan, read_plan
from dyn_cli.files.saved import values_of
from dynamo_py.causality.data_types import TYPE_FIELD, decode_state
from dynamo_py.client.values.codecs import value_of
from dynamo_py.wire.client.backups import SavedValue
from dynamo_py.wire.keys import routing_key

CODECS = {
    "export-1": {"all": None, "cbor": "cbor"},
    "export-2": {"carts": None, "sessions": None},
    "export-3": {"carts": None, "files": None},
}
"""The files of each folder, with the codec of their bucket."""


def comparable(values: list[SavedValue]) -> list[tuple[object, ...]]:
    """Replace the state of a counter, set or map, which includes times, with its value."""
    found = []
    for data, expires_ms, fields in sorted(values, key=lambda each: each.value):
        kind = fields.get(TYPE_FIELD, b"").decode()
        found.append((value_of(kind, decode_state(data)) if kind else data, expires_ms, fields))
    return found


def stored(folder: Path) -> dict[bytes, object]:
    return {
        bytes.fromhex(row["routing_key"]): comparable(
            [
                SavedValue(
                    bytes.fromhex(data), ms, {n: bytes.fromhex(v) for n, v in fields.items()}
                )
                for data, ms, fields in row["values"]
            ]
        )
        for row in map(json.loads, (folder / "stored.jsonl").read_bytes().splitlines())
    }


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
@pytest.mark.parametrize("version", CODECS)
def test_an_export_of_each_release_imports_unchanged(version: str, suffix: str) -> None:
    imported, folder = {}, Path(__file__).with_name(version)
    for name, codec in CODECS[version].items():
        path = folder / f"{name}.{suffix}"
        plan, guesses = find_plan(path, ImportOptions())
        assert (plan.is_exported, guesses) == (True, [])
        for row in read_plan(path, plan, 0, 1):
            key = routing_key(row.content.bucket, row.content.key_bytes)
            imported[key] = comparable(values_of(row.content, codec))
    assert imported == stored(folder)
