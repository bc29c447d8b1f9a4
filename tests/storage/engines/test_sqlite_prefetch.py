"""The connections of the threads that prefetch rows."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from pathlib import Path

from dynamo_py.errors import StorageError
from dynamo_py.runtime.environment import READS_MAX
from dynamo_py.storage.engines.logged import LoggedEngine
from few_descriptors import free_descriptors


def test_concurrent_reads_leave_file_descriptors_for_the_node(tmp_path: Path):
    with closing(LoggedEngine(tmp_path / "store.sqlite3")) as engine, free_descriptors(64):
        with ExitStack() as reads, suppress(StorageError):
            for _ in range(READS_MAX):
                reads.enter_context(engine._tables._pool._connection())
        (tmp_path / "peers.json").write_text("[]")
