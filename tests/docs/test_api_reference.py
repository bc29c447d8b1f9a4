"""docs/reference/python-api.md is what the docstrings say, and has all that is exported."""

from __future__ import annotations

import re

import pytest

import api_reference
import dynamo_py
from dynamo_py import aio, carts, sync

PAGE = api_reference.TARGET.read_text(encoding="utf-8")


@pytest.mark.slow
def test_the_reference_is_written_from_the_docstrings():
    assert api_reference.written() == PAGE, "run python tools/api_reference.py"


@pytest.mark.parametrize("module", [dynamo_py, sync, aio, carts])
def test_each_exported_name_has_its_heading(module):
    headings = {title.rpartition(".")[2] for title in re.findall(r"^##+ (\S+)$", PAGE, re.M)}
    assert set(module.__all__) <= headings
