"""A node in a program without trio: the same data, errors and end as with trio."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

import pytest

from dynamo_py import aio, sync
from dynamo_py.embedded import running as embedded
from dynamo_py.embedded.thread import NodeThread
from dynamo_py.errors import InvalidRequest, WrongState


def test_the_data_of_a_node_is_there_at_its_next_start_whatever_opens_it(tmp_path):
    with sync.open_node(data_dir=tmp_path / "d", partitions=4, codec="json") as node:
        assert node.addresses == {}, "alone it listens nowhere"
        node.store.bucket("b").overwrite("k", [1])

    async def main() -> None:
        async with aio.open_node(data_dir=tmp_path / "d", codec="json") as node:
            assert (await node.store.bucket("b").get("k")).one() == [1]
            with pytest.raises(WrongState, match=r"in use|another process"):
                await aio.open_node(data_dir=tmp_path / "d")

    asyncio.run(main())
    node = sync.open_node(data_dir=tmp_path / "d")
    assert node.store.bucket("b").get("k").one() == b"[1]"
    node.close()
    node.close()
    with pytest.raises(WrongState, match="this store was closed"):
        node.store.bucket("b").get("k")


def test_wrong_settings_are_refused(tmp_path):
    with pytest.raises(InvalidRequest):
        sync.open_node(data_dir=tmp_path / "d", partitions="many")
    assert not (tmp_path / "d").exists()


def test_a_start_that_is_cancelled_ends_the_node(tmp_path):
    async def main() -> None:
        nobody = "127.0.0.1:1"
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await aio.open_node(data_dir=tmp_path / "d", seeds=[nobody])
        async with aio.open_node(data_dir=tmp_path / "e", partitions=4):
            pass

    asyncio.run(main())


def test_a_connection_to_a_node_that_is_ending_is_closed(tmp_path, monkeypatch):
    """Else its client would wait in vain."""
    open_storage, late = embedded.open_storage, []

    @contextmanager
    def storage_that_is_closed_last(*arguments, **options):
        with open_storage(*arguments, **options) as storage:
            yield storage
        late.append(node.connect("", 1.0))

    monkeypatch.setattr(embedded, "open_storage", storage_that_is_closed_last)
    node = NodeThread(data_dir=tmp_path)
    node.wait_started()
    node.close()
    with late[0] as connection:
        connection.setblocking(False)
        assert connection.recv(1) == b""
