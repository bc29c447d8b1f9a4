"""Fixtures for the tests of regions."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.backup.places import Folder


@pytest.fixture
def place(tmp_path, monkeypatch):
    async def without_thread(call, *arguments):  # Virtual time would pass while a thread works.
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    return Folder(tmp_path / "chain")
