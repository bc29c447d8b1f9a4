"""Converts stored values to text for display, and edited text back to values.

An edit must not change anything that the user has left alone. JSON is therefore never parsed and
written again, which would round long numbers. Only the whitespace between its tokens changes. A
value is editable only if its text can represent it exactly.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import NamedTuple

from dynamo_py.client.values.codecs import codec_named
from dynamo_py.errors import InvalidRequest
from dynamo_py.resolve import named as resolver_named
from dynamo_py.server.http.riak.fields import CONTENT_ENCODING, CONTENT_TYPE
from dynamo_py.wire.costly_cbor import is_cheap_to_display

TEXT_BYTES_MAX = 256 * 1024
"""Maximum size of an editable value. The console shows only the start of a larger value."""
HEX_BYTES_MAX = 4096
INDENTS_MAX = 24
"""Maximum indentation of JSON, in levels. Without a limit, the text of a deeply nested value would
grow with the square of its depth."""
MERGED_CHARACTERS_MAX = 64 * 1024
"""Maximum total length of siblings for which a merged value is proposed. The time for the union of
lists grows with the square of their length."""

_SLOW_CHARSETS = ("punycode", "idna")
"""Python's encodings for host names, which take minutes to convert a long text."""
_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\[\s*+\]|\{\s*+\}|[\[\]{},:]|[^\s\[\]{},:"]++')
"""Matches a JSON token: a string, an empty array or object, punctuation, or another literal."""
_CHARSET = re.compile(r';\s*charset="?([\w-]{1,40})')
_dumps = partial(json.dumps, ensure_ascii=False, default=str)


class ValueText(NamedTuple):
    """A stored value as text, with the details that are needed to store an edit of it."""

    text: str
    form: str
    """``text`` if the value is editable. Otherwise the reason why it is not: ``cut``, ``bytes``,
    ``cbor`` (JSON cannot represent it) or ``lines`` (a browser would change its line endings)."""
    codec: str = "raw"
    """The codec that wrote this value, which may differ from the codec of its bucket."""
    charset: str = "utf-8"


def value_text(data: bytes, fields: Mapping[str, bytes], codec: str) -> ValueText:
    """Return the text of any stored value. ``codec`` is the bucket's codec, or "" for none."""
    content_type = fields.get(CONTENT_TYPE, b"").decode("latin-1").lower()
    # An encoded value, such as a compressed one, is not text, whatever its content type says.
    if CONTENT_ENCODING in fields:
        return _hex(data)
    if len(data) > TEXT_BYTES_MAX:
        return ValueText(data[:TEXT_BYTES_MAX].decode(errors="replace"), "cut")
    # Short texts are often valid CBOR by chance, so the content type takes precedence.
    is_text = content_type.startswith("text/") or "json" in content_type
    if "cbor" in content_type or (codec == "cbor" and not is_text):
        # cbor2 converts tagged items with other libraries, whose errors it does not always wrap.
        with suppress(Exception):
            return _cbor_text(data)
    declared = _CHARSET.search(content_type)
    charset = declared[1] if declared else "utf-8"
    if codec == "json":
        with suppress(InvalidRequest, UnicodeError):
            text = data.decode()
            _check_json(text)
            return ValueText(text, "text", "json")
    return _plain_text(data, charset)


def _plain_text(data: bytes, charset: str) -> ValueText:
    """Decode ``data`` if the text encodes to the same bytes again, and otherwise show it in hex."""
    try:
        if codecs.lookup(charset).name in _SLOW_CHARSETS:
            return _hex(data)
        text = data.decode(charset)
        text.encode()  # Some character sets can produce lone surrogates.
        if text.encode(charset) != data:
            return _hex(data)
    except LookupError, ValueError:
        return _hex(data)
    # An edit can restore the line endings only if they are all LF, or all CRLF.
    has_one_ending = "\r" not in text or text.count("\r") == text.count("\r\n") == text.count("\n")
    return ValueText(text, "text" if has_one_ending else "lines", "raw", charset)


def _hex(data: bytes) -> ValueText:
    return ValueText(data[:HEX_BYTES_MAX].hex(" "), "bytes")


def _cbor_text(data: bytes) -> ValueText:
    """Show a CBOR value as JSON. It is editable only if the JSON encodes to the same CBOR."""
    if not is_cheap_to_display(data):
        raise ValueError("the value would take too long to decode")
    cbor = codec_named("cbor")
    value = cbor.decode(data)
    text = _dumps(value)
    text.encode()  # Rejects lone surrogates.
    is_exact = cbor.encode(json.loads(text)) == cbor.encode(value)
    return ValueText(text, "text" if is_exact else "cbor", "cbor")


def _check_json(text: str) -> None:
    """Raise `InvalidRequest` unless clients can decode ``text`` as JSON."""
    try:
        json.loads(text)
    except (ValueError, RecursionError) as error:
        reason = "it is nested too deeply" if isinstance(error, RecursionError) else error
        raise InvalidRequest(
            f"values of this bucket are written here as JSON, and this is none: {reason}"
        ) from None


def for_editor(value: ValueText) -> str:
    """Return the text that the console shows for ``value``. JSON is indented."""
    if value.codec == "raw":
        return value.text
    parts = []
    depth = 0
    for token in _TOKEN.findall(value.text):
        if token in ("[", "{"):
            depth += 1
        elif token in ("]", "}"):
            depth -= 1
        line = "\n" + "  " * min(depth, INDENTS_MAX)
        if token in ("[", "{", ","):
            parts.append(token + line)
        elif token in ("]", "}"):
            parts.append(line + token)
        else:
            parts.append(": " if token == ":" else _unescaped(token))
    return "".join(parts)


def _unescaped(token: str) -> str:
    """Replace the Unicode escapes in a JSON string, unless they stand for invisible characters."""
    if "\\u" in token and (plain := _dumps(json.loads(token))).isprintable():
        return plain
    return token


def encoded(text: str, original: ValueText) -> bytes:
    """Encode edited text in the same way as ``original``. Raises `InvalidRequest` if it cannot."""
    if original.form != "text":
        raise InvalidRequest("this value cannot be edited as text without changing it")
    if original.codec != "raw":
        _check_json(text)
        if original.codec == "cbor":
            return codec_named("cbor").encode(json.loads(text))
        # Joining the JSON tokens removes the whitespace, and leaves the numbers as they are.
        return "".join(_TOKEN.findall(text)).encode()
    if "\r\n" in original.text:  # A browser's text area turns every line ending into LF.
        text = re.sub(r"\r?\n", "\r\n", text)
    try:
        return text.encode(original.charset)
    except ValueError:
        raise InvalidRequest(
            f"the value's character set, {original.charset}, cannot represent this text"
        ) from None


def merged(values: Sequence[ValueText], resolver: str) -> str | None:
    """Merge siblings with the bucket's resolver (by default, a union), and return the text.

    Returns None if there is nothing to merge, or if the siblings cannot be merged exactly.
    """
    kinds = {(each.form, each.codec) for each in values}
    length = sum(len(each.text) for each in values)
    if len(values) < 2 or len(kinds) > 1 or length > MERGED_CHARACTERS_MAX:
        return None
    first = values[0]
    if first.form != "text":
        return None
    try:
        resolve = resolver_named(resolver or "union")
        if first.codec == "raw":
            text: str = resolve([each.text.encode() for each in values]).decode()
            return text
        decoded = [json.loads(each.text) for each in values]
        # Parse each text again with exact decimals, before and after a round trip through floats.
        exact = partial(json.loads, parse_float=Decimal)
        stored = [exact(each.text) for each in values]
        rewritten = [exact(_dumps(each)) for each in decoded]
        if stored != rewritten:  # Decoding has rounded a number.
            return None
        text = _dumps(resolve(decoded))
        text.encode()  # Rejects lone surrogates.
        return for_editor(first._replace(text=text))
    except InvalidRequest, ValueError, ArithmeticError, RecursionError:
        return None
