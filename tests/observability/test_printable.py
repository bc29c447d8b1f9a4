"""Whatever a name is, it is text on a terminal and in a log."""

from __future__ import annotations

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.printable import printable, printable_json, printable_lines
from dynamo_py.server.http.protocol.exchange import HttpError

ANY = st.text(st.characters() | st.sampled_from("\x1b\x9b\u202e\u2066\u2028\n\r\ud800"))


@given(ANY)
def test_text_is_one_line_that_can_be_seen(text):
    assert printable(text).isprintable()
    assert text.isprintable() == (printable(text) == text)


@pytest.mark.slow
@given(st.recursive(ANY, lambda inner: st.dictionaries(ANY, inner)))
def test_a_json_document_means_what_it_meant(document):
    shown = printable_json(json.dumps(document, ensure_ascii=False))
    assert shown.isprintable()
    assert json.loads(shown) == document


@given(ANY)
def test_only_the_first_of_several_lines_begins_at_the_left(text):
    first, *rest = printable_lines(f"first\n{text}").split("\n")
    assert first == "first"
    assert all(line.startswith("  ") and line.isprintable() for line in rest)


@pytest.mark.parametrize("name", ["a\x1b[31m", "a\nforged", "a\u202eb"])
def test_errors_name_keys_and_buckets_as_text(name):
    for text in (InvalidRequest(f"no bucket {name}").message, HttpError(404, name).text):
        assert text.isprintable()
        assert re.search(r"\\(x1b|n|u202e)", text)
