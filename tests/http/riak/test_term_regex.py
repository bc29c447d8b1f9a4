"""Regular expressions for terms: as Python's, and never slow."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.server.http.protocol.exchange import HttpError
from dynamo_py.server.http.riak.term_regex import TermRegex

CHARACTERS = st.sampled_from(["a", "b", ".", "[ab]", "[^a]", r"\.", r"\w", "-"])
PARTS = st.tuples(CHARACTERS, st.sampled_from(["", "", "*", "+", "?", "*?"])).map("".join)
EXPRESSIONS = st.tuples(
    st.sampled_from(["", "^"]), st.lists(PARTS, max_size=5).map("".join), st.sampled_from(["", "$"])
).map("".join)


@given(EXPRESSIONS, st.text("ab.-\n", max_size=8))
def test_an_expression_finds_what_python_finds(expression, term):
    found = re.search(re.sub(r"\$$", r"\\Z", expression), term, re.S)
    assert TermRegex(expression).matches(term) == (found is not None)


def test_an_expression_that_is_slow_for_python_is_not():
    assert not TermRegex("a*" * 24 + "b").matches("a" * 256)


@pytest.mark.parametrize("text", ["(a)", "a|b", "a{2}", "*", "[b-a]", "[", "\\", r"\1", "a" * 51])
def test_groups_and_other_features_are_refused(text):
    with pytest.raises(HttpError):
        TermRegex(text)
