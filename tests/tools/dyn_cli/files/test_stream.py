"""Text files as streams of UTF-8: bounded lines, encodings and compression."""

from __future__ import annotations

import io

import pytest

from dyn_cli.files.stream import EXCERPT_BYTES, read_line

MIB = 1024 * 1024


@pytest.mark.parametrize("size_bytes", [2, MIB - 1, MIB, MIB + 1, 2 * MIB, 2 * MIB + 1, 5 * MIB])
def test_a_line_above_the_limit_is_skipped_and_the_next_one_is_read(size_bytes: int) -> None:
    line = b"x" * (size_bytes - 1) + b"\n"
    stream = io.BytesIO(line + b"next")
    expected = line if size_bytes <= 2 * MIB else line[:EXCERPT_BYTES]
    assert read_line(stream, 2 * MIB) == (expected, size_bytes)
    assert read_line(stream, 2 * MIB) == (b"next", 4)
    assert read_line(stream, 2 * MIB) == (b"", 0)
