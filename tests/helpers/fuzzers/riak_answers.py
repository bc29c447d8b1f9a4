"""Fuzzes the parsers that `dyn-cli import riak://…` uses for Riak's responses.

    PYTHONPATH=tests/helpers python -m fuzzers.riak_answers --fuzz-minutes 30

The fuzzer runs in one process and uses no network. Each case writes a random object or key listing
as Riak does, and checks three things:

1. The intact response is read back exactly.
2. The response is refused if it is cut off anywhere.
3. After random damage, it is refused or gives the same result as a naive parser.

A finding is printed immediately with its seed, which ``--seed S --cases 1`` repeats.
"""

from __future__ import annotations

import io
import json
import time
import traceback
from collections.abc import Callable
from itertools import count, islice
from random import Random
from typing import NamedTuple

import click

from dyn_cli.files.riak.answers import (
    BadResponse,
    body_pieces,
    listed_keys,
    read_body,
    read_head,
    siblings_in,
    values_in,
)

CASE_CPU_S_MAX = 2.0
"""CPU time limit per case. Cases take milliseconds, so exceeding it shows superlinear behaviour."""
BOUNDARY = b"Yh7aQ2"
_BODY_BYTES_MAX = 16 * 1024 * 1024
_CRUMBS = (
    *(b"\r\n", b"\r\n\r\n", b"\n", b"\r", b"--", b"\r\n--", b": ", b", ", b" ", b"\0", b"\xff"),
    *(b'"', b"\\", b"\\u", b"\\ud800", b"{", b"}", b"[", b"]", b",", b'"error":', b'{"keys":['),
    *(b"0\r\n\r\n", b"ffffffff", b"-1", b";a= ", b"<a>", b"Content-Length: 3\r\n", b"x"),
    b"\r\n--" + BOUNDARY + b"x",
)
"""Byte sequences that have a special meaning for at least one parser."""
_DELIMITERS = (b"\r\n--" + BOUNDARY + b"\r\n", b"\r\n--" + BOUNDARY + b"--")
_LETTERS = 'ab/%+ "\\{}[],:\n\0ä€😀'
_CONTENT_TYPES = (b"text/plain; charset=utf-8", b"message/rfc822", b"multipart/mixed; boundary=x")


class SentValue(NamedTuple):
    """A sibling as Riak sends it, and the fields that an import must store with it."""

    headers: list[tuple[bytes, bytes]]
    body: bytes
    fields: dict[str, bytes] | None
    """None for a tombstone."""


def random_value(random: Random) -> SentValue:
    """Return a sibling with random metadata, index terms and content.

    Its ``fields`` are named as the store names them: "ct" is the content type, "ce" the content
    encoding, "m:" starts user metadata, and "i:" starts an index.
    """
    kind = random.choice(_CONTENT_TYPES)
    headers = [(b"Content-Type", kind), (b"Link", b'</buckets/b>; rel="up"'), (b"Etag", b"1")]
    fields = {"ct": kind}
    if random.random() < 0.2:
        headers.append((b"Content-Encoding", b"gzip"))
        fields["ce"] = b"gzip"
    # 120 headers are more than Python's own HTTP client accepts.
    for number in range(random.choice((0, 0, 1, 3, 120))):
        text = random.choice(("Köln", "à", "a: b", "", "=?utf-8?q?x?=", "a,\tb")).encode()
        # Riak sends metadata without the prefix if it was written over Protocol Buffers.
        prefix = random.choice((b"X-Riak-Meta-", b""))
        headers.append((b"%sName%d" % (prefix, number), text))
        fields[f"m:name{number}"] = text
    for index, choices in (("age_int", ("-1", "42", "7")), ("tag_bin", ("red", "1,5", "à", "a b"))):
        if terms := [each.encode() for each in random.sample(choices, random.randrange(4))]:
            headers += [(b"x-riak-index-" + index.encode(), term) for term in terms]
            fields[f"i:{index}"] = b", ".join(terms)
    if random.random() < 0.1:
        return SentValue([*headers, (b"X-Riak-Deleted", b"true")], b"", None)
    body = b"".join(random.choices(_CRUMBS, k=random.randrange(12)))
    return SentValue(headers, body, fields)


def header_lines(headers: list[tuple[bytes, bytes]]) -> bytes:
    """Encode headers as HTTP header lines."""
    return b"".join(b"%s: %s\r\n" % header for header in headers)


def multipart(values: list[SentValue]) -> bytes:
    """Return the body of a response with siblings."""
    parts = (_DELIMITERS[0] + header_lines(each.headers) + b"\r\n" + each.body for each in values)
    return b"".join(parts) + _DELIMITERS[1] + b"\r\n"


def _response(random: Random, status: int, lines: bytes, body: bytes) -> bytes:
    """Return an HTTP response with the header ``lines``, and with a length or in random chunks."""
    head = b"HTTP/1.1 %d Status\r\nServer: MochiWeb\r\n%s" % (status, lines)
    if random.random() < 0.5:
        return b"%sContent-Length: %d\r\n\r\n%s" % (head, len(body), body)
    # The second term limits a large body to about 500 chunks.
    size = random.choice((1, 7, 100, 100_000)) + len(body) // 500
    pieces = [body[at : at + size] for at in range(0, len(body), size)]
    chunks = b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in (*pieces, b""))
    return b"%sTransfer-Encoding: chunked\r\n\r\n%s" % (head, chunks)


def _damaged(random: Random, data: bytes) -> bytes:
    """Return ``data`` after up to four random edits, each of which may insert and remove bytes."""
    for _ in range(random.randint(1, 4)):
        at, other = random.randint(0, len(data)), random.randint(0, len(data))
        repeats = 3000 if random.random() < 0.02 else 1
        if random.random() < 0.5:
            copied = data[other : other + 40]
            inserted = random.choice((b"", random.randbytes(1), copied, random.choice(_DELIMITERS)))
        else:
            inserted = random.choice(_CRUMBS)
        removed_bytes = random.choice((0, 0, 1, 2, 30))
        data = data[:at] + inserted * repeats + data[at + removed_bytes :]
    return data


def _unless_refused[T](read: Callable[[bytes], T], response: bytes) -> T | None:
    try:
        return read(response)
    except BadResponse, ConnectionError:
        return None


def _read_object(response: bytes) -> tuple[list[bytes], list[tuple[bytes, object]], str]:
    """Parse a response for an object.

    Return the bodies of all siblings, the value and fields of each sibling that an import stores,
    and a description of any data that the import would lose.
    """
    stream = io.BytesIO(response)
    head = read_head(stream)
    body = read_body(stream, head, _BODY_BYTES_MAX)
    values, loss = values_in(head, body)
    bodies = [each.body for each in siblings_in(head, body)]
    return bodies, [(each.value, each.fields) for each in values], loss


def _naive_bodies(body: bytes) -> list[bytes]:
    """Return the bodies of the siblings in a multipart body, by splitting it at the delimiters."""
    inside = body.rstrip().removesuffix(_DELIMITERS[1])
    parts = (b"\r\n" + inside.removeprefix(b"\r\n")).split(_DELIMITERS[0])
    assert not parts[0], "data before the first sibling"
    return [(b"\r\n" + part).split(b"\r\n\r\n", 1)[1] for part in parts[1:]]


def check_object(random: Random) -> None:
    """Check a random object; raises `AssertionError` or the parser's unexpected exception."""
    values = [random_value(random) for _ in range(random.choice((1, 2, 2, 5)))]
    # Riak sends a single value with status 200, and siblings as a multipart body with status 300.
    if len(values) == 1:
        status, lines, body = 200, header_lines(values[0].headers), values[0].body
    else:
        status, body = 300, multipart(values)
        lines = b"Content-Type: multipart/mixed; boundary=%s\r\n" % BOUNDARY
    response = _response(random, status, lines, body)
    stored = [(each.body, each.fields) for each in values if each.fields is not None]
    assert _read_object(response) == ([each.body for each in values], stored, "")
    assert _unless_refused(_read_object, response[: random.randrange(len(response))]) is None
    # A response that is damaged anywhere may give any result, but must not crash the parser.
    _unless_refused(_read_object, _damaged(random, response))
    if status == 300:
        # A body that lacks more than its final line break must be refused, even in a valid
        # response.
        cut = body[: random.randrange(len(body) - 2)]
        assert _unless_refused(_read_object, _response(random, status, lines, cut)) is None
        # A damaged body in a valid response must be refused, or read as the naive parser reads it.
        body = _damaged(random, body)
        found = _unless_refused(_read_object, _response(random, status, lines, body))
        assert found is None or found[0] == _naive_bodies(body)


def _read_listing(response: bytes) -> list[str]:
    stream = io.BytesIO(response)
    head = read_head(stream)
    return list(listed_keys(body_pieces(stream, head), is_framed=head.is_framed))


def _naive_keys(body: bytes) -> list[str]:
    """Return the keys in a series of ``{"keys": [...]}`` objects, using Python's JSON parser."""
    text, keys = body.decode(), []
    while text := text.lstrip(" \t\r\n"):
        # Decode objects as lists of pairs, so that a repeated name is not silently dropped.
        pairs, end = json.JSONDecoder(object_pairs_hook=list).raw_decode(text)
        ((name, more),) = pairs
        assert name == "keys"
        keys += more
        text = text[end:]
    return keys


def _unless_invalid(body: bytes) -> list[str] | None:
    try:
        return _naive_keys(body)
    except ValueError:
        return None


def check_listing(random: Random) -> None:
    """Check a random key listing. Raises the same exceptions as `check_object`."""
    pages = [
        ["".join(random.choices(_LETTERS, k=random.randrange(9))) for _ in range(size)]
        for size in random.choices((0, 1, 3, 20), k=random.randrange(5))
    ]
    objects = (json.dumps({"keys": page}, ensure_ascii=random.random() < 0.5) for page in pages)
    start = "".join(objects).encode()
    body = start + b'{"keys":[]}'
    response = _response(random, 200, b"", body)
    assert _read_listing(response) == [key for page in pages for key in page]
    assert _unless_refused(_read_listing, response[: random.randrange(len(response))]) is None
    # If a listing times out, Riak has already sent the status 200, and appends an error object.
    timed_out = _response(random, 200, b"", start + b'{"error":"timeout"}')
    assert _unless_refused(_read_listing, timed_out) is None
    # A response that is damaged anywhere may give any result, but must not crash the parser.
    _unless_refused(_read_listing, _damaged(random, response))
    # A damaged body in a valid response must be refused, or read as the naive parser reads it.
    body = _damaged(random, body)
    found = _unless_refused(_read_listing, _response(random, 200, b"", body))
    assert found is None or found == _unless_invalid(body), f"{body[:500]!r} is read as {found[:9]}"


def check(seed: int) -> None:
    """Run both checks with one seed."""
    check_object(Random(seed))
    check_listing(Random(seed))


@click.command(help=__doc__)
@click.option("--fuzz-minutes", type=float, default=1.0, show_default=True, help="How long to run.")
@click.option("--seed", "first", type=int, default=0, help="The seed of the first case.")
@click.option("--cases", type=int, help="Stop after this number of cases.")
def main(fuzz_minutes: float, first: int, cases: int | None) -> None:
    """Run cases until the time is up, and exit with 1 if any case failed."""
    started_s = time.monotonic()
    minutes = done = findings = 0
    for seed in islice(count(first), cases):
        cpu_s = time.process_time()
        try:
            check(seed)
            assert time.process_time() - cpu_s < CASE_CPU_S_MAX, "the case took too long"
        except Exception:
            findings += 1
            click.echo(f"seed {seed}: {traceback.format_exc(limit=-2)}")
        done += 1
        elapsed_minutes = (time.monotonic() - started_s) / 60
        if elapsed_minutes >= fuzz_minutes:
            break
        if elapsed_minutes >= minutes + 1:
            minutes += 1
            click.echo(f"minute {minutes}: {done} cases, {findings} findings")
    click.echo(f"done: {done} cases, {findings} findings")
    raise SystemExit(1 if findings else 0)


if __name__ == "__main__":
    main()
