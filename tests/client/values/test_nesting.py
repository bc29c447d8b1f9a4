"""The depth of JSON is found without decoding it."""

from __future__ import annotations

import json
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.client.values import nesting

texts = st.text('[]{}"\\a', max_size=6)
documents = st.recursive(
    texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=12,
)


def depth_of(document: object) -> int:
    if not isinstance(document, dict | list):
        return 0
    parts = document.values() if isinstance(document, dict) else document
    return 1 + max(map(depth_of, parts), default=0)


@given(documents, st.integers(0, 8), st.integers(1, 40))
def test_the_depth_is_exact_wherever_the_pieces_end(document, levels, piece_bytes):
    for _ in range(levels):
        document = [[], document]
    data, depth = memoryview(json.dumps(document).encode()), depth_of(document)
    with patch.object(nesting, "_PIECE_BYTES", piece_bytes):
        assert not nesting.is_deeper(data, depth)
        assert not depth or nesting.is_deeper(data, depth - 1)
