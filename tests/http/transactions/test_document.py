"""The parser of a transaction's document ignores nothing and changes no value."""

from __future__ import annotations

import pytest

from dynamo_py.errors import InvalidRequest
from dynamo_py.server.http.transactions.document import DOCUMENT_BYTES_MAX, parse_document


def document(fields):
    return f'{{"keys": [{{"bucket": "strong/t", "key": "k", {fields}}}]}}'.encode()


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ('"value": 1, "if_absnt": true', "if_absnt"),
        ('"value": 1, "if_absent": true, "if_absent": false', "repeated"),
        ('"value": 1, "context": null', "context"),
        ('"value": 1, "context": "null"', "context is invalid"),
        ('"context": "", "if_absent": true', "not both"),
        ('"value": null, "delete": true', "only one"),
        ('"text": "", "value_base64": ""', "only one"),
        ('"value_base64": "é"', "not base64"),
        ('"value": 1, "key_base64": "aw=="', "either key"),
        ('"delete": false', "no effect"),
        ('"delete": true, "ttl": 5', "need a new value"),
        ('"value": 1, "ttl": 0', "above 0"),
        ('"value": 1, "ttl": "forever"', "forever"),
        ('"value": NaN', "malformed"),
        (r'"text": "\ud800"', "not of the form"),
        (r'"value": 1, "content_type": "a/b\r\n;c"', "type/subtype"),
        ('"value": 1}, {"bucket": "strong/t", "key_base64": "aw", "value": 2', r"keys\[1\].*rep"),
    ],
)
def test_an_unclear_item_is_rejected(fields, reason):
    with pytest.raises(InvalidRequest, match=reason):
        parse_document(document(fields))


def test_a_malformed_or_oversized_document_is_rejected():
    deep = document('"value": ' + "[" * 100_000 + "]" * 100_000)
    large = document('"value": 1') + b" " * DOCUMENT_BYTES_MAX
    for data in (b"", b"[]", b'{"keys": []}', b"\xff", deep, large):
        with pytest.raises(InvalidRequest):
            parse_document(data)


def test_numbers_keep_all_their_digits():
    (parsed,) = parse_document(document('"value": [0.10000000000000000001, 1.50, "a b"]'))
    assert parsed.part.value == b'[0.10000000000000000001,1.50,"a b"]'
