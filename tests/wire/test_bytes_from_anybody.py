"""Bytes from outside are read or refused, whatever they are: another error would end the node.

Whole streams of them: test_streams_from_anybody.py.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
from hypothesis import example, given
from hypothesis import strategies as st

from dynamo_py.causality.data_types import (
    Operation,
    TypeState,
    decode_change,
    decode_state,
    encode_change,
    encode_state,
)
from dynamo_py.config import SETTINGS, config_from_mapping
from dynamo_py.errors import InvalidRequest, ProtocolError
from dynamo_py.net.links.handshake import FirstMessage, hello_frame
from dynamo_py.runtime.setting_values import parsed
from dynamo_py.wire.handshake import CLIENT, PEER, Identity, answer, hello_from_peer
from dynamo_py.wire.levels import decode_terms, encode_terms
from dynamo_py.wire.messages import Hello
from mutations import mutated

NODE = Identity(b"1" * 16, "n1", "dynamo", b"c" * 16)
HELLO = hello_from_peer(Identity(b"2" * 16, "n2", "dynamo", b"c" * 16), "127.0.0.1:1", "n1")
CHANGE = Operation(
    frozenset("a"), {"b": 1}, {"c": (b"x",)}, {"d": (b"y",)}, {"e": b"z"}, {"f": True}, {1: 2}
)
STATE = encode_state(TypeState().changed(CHANGE, 1, 1))


def read_hello(data: bytes) -> None:
    """What a node does with the first bytes of a connection."""
    found = FirstMessage("127.0.0.1:1", lambda: 0.0).feed(data)
    if found is not None and isinstance(found[1], Hello):
        answer(
            found[1],
            NODE,
            expected_role=PEER if found[1].role == PEER else CLIENT,
            is_removed=lambda node: False,
        )


@given(mutated(encode_terms(address="127.0.0.1:1", process="p")))
@example(b"\x81\xa7address\xa2\xff\xfe")
@example(b"\x81\xa1x" + b"\x91" * 2_000)
def test_terms_that_cannot_be_read_are_those_of_release_0_1(data):
    terms = decode_terms(data)
    hello = msgspec.structs.replace(HELLO, proof=data)
    with suppress(ProtocolError):  # Terms may be longer than a handshake.
        read_hello(hello_frame(hello, 1.0))
    assert isinstance(terms.address, str)


@given(mutated(encode_change(CHANGE)))
@example(b"\x91\x91\xa2\xff\xfe")
def test_a_change_of_a_client_is_read_or_refused(data):
    with suppress(InvalidRequest):
        assert isinstance(decode_change(data), Operation)


@given(mutated(STATE))
def test_the_state_of_a_data_type_is_read_or_refused(data):
    with suppress(ProtocolError):
        assert isinstance(decode_state(data), TypeState)


ATOMS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8)
VALUES = (
    ATOMS | st.lists(ATOMS, max_size=2) | st.dictionaries(st.text(max_size=4), ATOMS, max_size=1)
)


@given(st.sampled_from([*SETTINGS, "server", "coordinator", "other"]), VALUES)
def test_a_setting_is_taken_or_refused(name, value):
    needed = {"name": "n1", "data_dir": "d"}
    with suppress(InvalidRequest):
        config_from_mapping(needed | {name: value}).warnings()
    if name in SETTINGS:
        with suppress(InvalidRequest):
            config_from_mapping(needed | {name: parsed(str(value), SETTINGS[name].type)})
