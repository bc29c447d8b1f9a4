"""The tests of the storage use the real disk, even with ``--in-memory``."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    if request.config.option.in_memory:
        with TemporaryDirectory() as directory:
            yield Path(directory).resolve()
    else:
        yield tmp_path
