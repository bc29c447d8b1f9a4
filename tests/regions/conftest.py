"""Fixtures for the tests of regions."""

from __future__ import annotations

import pytest

from backups import avoid_threads
from dynamo_py.backup.places import Folder


@pytest.fixture
def place(tmp_path, monkeypatch):
    avoid_threads(monkeypatch)
    return Folder(tmp_path / "chain")
