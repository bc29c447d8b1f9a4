"""The pages about the client protocol and the protocol between nodes agree with the code."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import message_tables
from dynamo_py import config, errors
from dynamo_py.causality import NOTHING_SEEN, encode_context
from dynamo_py.errors import DynamoError
from dynamo_py.net.links import link, listener
from dynamo_py.wire import codec, frames, handshake, topics
from dynamo_py.wire.failures import OF_CLIENTS
from ring import position_of

ROOT = Path(__file__).parents[2]
DOCUMENT = (ROOT / "docs" / "reference/client-protocol.md").read_text(encoding="utf-8")


def chapter(title: str) -> str:
    """The text under a heading of the second level."""
    found = re.search(rf"^## {re.escape(title)}$(.*?)(?=^## |\Z)", DOCUMENT, re.M | re.S)
    assert found is not None, f"no chapter {title!r}"
    return found[1]


def rows(text: str) -> list[list[str]]:
    """The rows of the tables in a text, without their heads."""
    lines = text.splitlines()
    found = []
    for above, line in zip(["", *lines], lines, strict=False):
        is_head = line.startswith("|") and not above.startswith("|")
        if line.startswith("|") and not is_head and not line.startswith("|---"):
            found.append([cell.strip() for cell in line.strip("|").split("|")])
    return found


def generated(name: str) -> str:
    return message_tables.written((ROOT / name).read_text(encoding="utf-8"), name)


def test_the_messages_are_written_from_their_declarations():
    assert generated(message_tables.CLIENT_PAGE) == DOCUMENT, "run python tools/message_tables.py"


def test_every_message_is_on_one_of_the_pages():
    pages = "".join(map(generated, message_tables.PAGES))
    headings = re.findall(r"^#### (\d+) (\w+)$", pages, re.M)
    assert sorted((int(number), name) for number, name in headings) == [
        (number, kind.__name__) for number, kind in topics.TABLE.items()
    ]


def kinds() -> Iterator[type[DynamoError]]:
    """Every error that a node may answer with."""
    waiting = [DynamoError]
    while waiting:
        kind = waiting.pop()
        if kind.__module__ == errors.__name__ and kind not in OF_CLIENTS:
            waiting += kind.__subclasses__()
            yield kind


FACTS = {
    errors.ConditionFailed: errors.ConditionFailed(""),
    errors.QuorumNotMet: errors.QuorumNotMet("", required=1),
    errors.NodeUnavailable: errors.NodeUnavailable(""),
    errors.NodeRemoved: errors.NodeRemoved(""),
    errors.WriteExpired: errors.WriteExpired(""),
    errors.Overloaded: errors.Overloaded(""),
    errors.SiblingsFound: errors.SiblingsFound("", count=2),
    errors.TooManySiblings: errors.TooManySiblings("", count=2, limit=1),
}


def test_each_kind_of_failure_is_listed_with_its_facts():
    documented = {
        kind.strip("`"): (repeated, re.findall(r"`(\w+)`", facts))
        for kind, repeated, facts, _ in rows(chapter("Failures"))
    }
    assert documented == {
        kind.__name__: (
            "yes" if kind.retryable else "no",
            list(FACTS[kind].facts() if kind in FACTS else ()),
        )
        for kind in kinds()
    }


def test_the_head_of_a_frame_is_listed_with_its_offsets():
    sizes = {"uint8": 1, "uint32": 4, "uint64": 8}
    head = [row for row in rows(chapter("Frames")) if row[0].isdigit()]
    offset = 0
    for documented, kind, _ in head[:-1]:
        assert int(documented) == offset
        offset += sizes[kind]
    assert int(head[-1][0]) == offset == frames.HEAD.size


@pytest.mark.parametrize(
    ("what", "bound"),
    [
        ("size of a frame, excluding its length field", frames.FRAME_BYTES_MAX),
        ("size of a frame during the handshake", frames.HANDSHAKE_BYTES_MAX),
        ("duration of the handshake", int(handshake.HANDSHAKE_S)),
        ("length of a bucket name", config.BUCKET_BYTES_MAX),
        ("length of a key", config.KEY_BYTES_MAX),
        ("size of a value", config.VALUE_BYTES_MAX),
        ("siblings of a key after a put", config.SIBLINGS_MAX),
        ("total size of a key's values, if it has several", config.SIBLINGS_BYTES_MAX),
        ("pending requests on one connection", link.REQUESTS_PER_LINK_MAX),
        ("connections to one port", listener.CONNECTIONS_MAX),
        ("unfinished handshakes on one port", listener.HANDSHAKES_MAX),
        (
            "incomplete requests and unread replies on all connections to one port",
            listener.HELD_BYTES_MAX,
        ),
        ("unread replies on one connection, before the node closes it", link.OUTBOUND_BYTES_MAX),
        (
            "unread replies on one connection, before the node rejects further replies of more"
            " than 4 KiB",
            link.OUTBOUND_BYTES_MAX // 2,
        ),
    ],
)
def test_each_bound_is_that_of_the_code(what, bound):
    documented = dict(rows(chapter("Bounds")))
    assert int(re.sub(r"\D", "", documented[what])) == bound


def test_the_examples_are_right():
    assert f"# The client protocol, version {codec.PROTOCOL_VERSION}\n" in DOCUMENT
    assert f"`foo` is {position_of(b'foo')}" in " ".join(DOCUMENT.split())
    assert f"`{encode_context(NOTHING_SEEN).hex(' ')}`" in DOCUMENT


def test_the_table_of_contents_names_the_chapters():
    contents = re.findall(r"^\d+\. \[(.+?)\]\(#(.+?)\)$", DOCUMENT, re.M)
    chapters = re.findall(r"^## (.+)$", DOCUMENT, re.M)
    assert [title for title, _ in contents] == chapters
    assert [anchor for _, anchor in contents] == [
        re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in chapters
    ]
