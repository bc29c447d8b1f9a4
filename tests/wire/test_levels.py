"""Levels: what one release says of another."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import ProtocolError
from dynamo_py.runtime.large_values import Segments
from dynamo_py.wire.client.changes import SweepOffset
from dynamo_py.wire.client.transactions import DoneDegraded
from dynamo_py.wire.client.values import Get, Put, Quorum
from dynamo_py.wire.codec import decode_body, encode_body, encode_request
from dynamo_py.wire.levels import (
    LEVEL,
    LEVEL_WITH_ARCS,
    RELEASES,
    fields_at,
    has_same_form_at,
    release_of,
)
from dynamo_py.wire.messages import Done, Traced
from dynamo_py.wire.peer.change_log import ListChanges, ListedArc
from dynamo_py.wire.peer.transactions import CommitStep


def test_each_level_has_its_release():
    assert [release_of(level) for level in range(LEVEL + 1)] == list(RELEASES)


@pytest.mark.parametrize(("level", "release"), [(-1, ""), (99, f"after {RELEASES[-1]}")])
def test_a_level_that_is_not_known_here_can_be_shown(level, release):
    assert release_of(level) == release


def test_an_older_side_gets_a_request_without_its_trace():
    get = Get(b"b\0k", Quorum(), 7)
    traced = Traced("00-1-2-01", *encode_body(get))
    assert encode_body(traced, 0) == encode_body(get, 0)


@pytest.mark.parametrize("release", ["0.5", "0.6"])
def test_an_older_side_learns_only_that_a_degraded_commit_has_succeeded(release):
    assert encode_body(DoneDegraded(), RELEASES.index(release)) == encode_body(Done())


def test_a_range_of_partitions_is_not_sent_to_a_node_that_would_ignore_it():
    arc = ListedArc(0, 8, ring=7, since=1, is_unscanned=False)
    asked = ListChanges(b"", [], [], 1, 2, True, SweepOffset(), 10, arc=arc)
    encode_body(asked, LEVEL_WITH_ARCS)
    with pytest.raises(ProtocolError, match="ranges of partitions"):
        encode_body(asked, LEVEL_WITH_ARCS - 1)


def test_a_message_skips_the_conversion_only_if_that_changes_nothing():
    vectors = json.loads((Path(__file__).parents[1] / "vectors" / "wire.json").read_text())
    skipped = 0
    for vector in vectors["messages"].values():
        body = bytes.fromhex(vector["bytes"])
        message = decode_body(vector["number"], body)
        for level in range(LEVEL):
            if has_same_form_at(type(message), level):
                assert msgspec.msgpack.encode(fields_at(message, level)) == body
                skipped += 1
    assert skipped


@pytest.mark.parametrize("release", RELEASES)
def test_a_large_value_is_not_copied_for_any_release(release):
    put = Put(b"b\0k", bytes(LARGE_VALUE_BYTES), b"", bytes(16), 0, Quorum(), 0)
    level = RELEASES.index(release)
    _, body = encode_request(put, level)
    assert isinstance(body, Segments)
    assert body.joined() == msgspec.msgpack.encode(fields_at(put, level))


@pytest.mark.parametrize("release", ["0.5", "0.6"])
def test_a_new_field_of_put_does_not_move_the_fields_of_a_commit_step(release):
    step = CommitStep(b"b\0k", b"v", b"", bytes(16), 0, Quorum(), 0, kind="drop", node=b"n")
    number, body = encode_request(step, RELEASES.index(release))
    assert msgspec.msgpack.decode(body)[18:] == ["drop", False, [], b"n"]
    assert decode_body(number, body) == step
