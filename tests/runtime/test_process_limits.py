"""The limits of this process, and how near it is to them."""

from __future__ import annotations

import os

from dynamo_py.runtime.process_limits import files_max, metrics


def test_an_open_file_counts():
    before = metrics()["open_files"]
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(3)]
    try:
        assert before + 3 <= metrics()["open_files"] < metrics()["open_files_max"] == files_max()
    finally:
        for file in files:
            os.close(file)


def test_files_count_although_a_lower_descriptor_is_free():
    first, *others = (os.open(os.devnull, os.O_RDONLY) for _ in range(9))
    before = metrics()["open_files"]
    os.close(first)
    after = metrics()["open_files"]
    for file in others:
        os.close(file)
    assert after == before - 1
