"""Errors across the wire keep their class, message, outcome and facts."""

from __future__ import annotations

import pickle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py import errors
from dynamo_py.carts.codec import BrokenCart
from dynamo_py.errors import (
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    Outcome,
    ProtocolError,
    StorageError,
)
from dynamo_py.requests.coordinator.retries import PlacementChanged
from dynamo_py.storage.engine import DamagedStore
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.failures import OF_CLIENTS, to_error, to_message
from dynamo_py.wire.messages import Failure

OUTCOMES: list[Outcome] = ["not_applied", "unknown"]
texts = st.text(max_size=30)
counts = st.integers(0, 2**32)
seconds = st.floats(0, 1e6)


def subclasses(kind: type[DynamoError]) -> list[type[DynamoError]]:
    """``kind`` and all classes below it."""
    found = [kind, *(each for child in kind.__subclasses__() for each in subclasses(child))]
    return [each for each in found if each not in OF_CLIENTS]


WITH_FACTS: dict[type[DynamoError], st.SearchStrategy[DynamoError]] = {
    errors.QuorumNotMet: st.builds(
        errors.QuorumNotMet, texts, required=counts, acked=st.lists(texts, max_size=3).map(tuple)
    ),
    errors.NodeUnavailable: st.builds(
        errors.NodeUnavailable, texts, reasons=st.dictionaries(texts, texts, max_size=3)
    ),
    errors.Overloaded: st.builds(errors.Overloaded, texts, retry_after=seconds),
    errors.ConditionFailed: st.builds(errors.ConditionFailed, texts, record=texts, now_ms=counts),
    errors.NodeRemoved: st.builds(errors.NodeRemoved, texts, standing=texts),
    errors.SiblingsFound: st.builds(errors.SiblingsFound, texts, count=counts),
    errors.TooManySiblings: st.builds(errors.TooManySiblings, texts, count=counts, limit=counts),
}
TREE = [kind for kind in subclasses(DynamoError) if kind.__module__ == errors.__name__]


def across(error: DynamoError) -> DynamoError:
    """The error that the other side raises."""
    failure = decode_body(*encode_body(to_message(error)))
    assert isinstance(failure, Failure)
    return to_error(failure)


@pytest.mark.parametrize("kind", TREE, ids=lambda kind: kind.__name__)
@given(data=st.data())
@settings(max_examples=30)
def test_an_error_arrives_as_it_was_sent(kind, data):
    error = data.draw(WITH_FACTS.get(kind, st.builds(kind, texts)))
    if data.draw(st.booleans()):
        error.outcome = data.draw(st.sampled_from(OUTCOMES))
    arrived = across(error)
    assert type(arrived) is kind
    assert arrived.message == error.message
    assert arrived.outcome == error.outcome
    assert arrived.retryable == error.retryable
    assert arrived.facts() == error.facts()


@pytest.mark.parametrize(
    "error",
    [
        errors.SiblingsFound("two values", count=2),
        errors.QuorumNotMet("too few", required=2, acked=("n1",), outcome="not_applied"),
        errors.NodeUnavailable("gone", reasons={"a:1": "refused"}),
        errors.SomeFailed({"alice": errors.DiskFull("full")}),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_error_can_be_pickled_as_process_pools_do(error):
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.outcome) == (type(error), str(error), error.outcome)
    assert copy.facts() == error.facts()


def test_a_float_fact_may_be_sent_as_an_integer():
    arrived = across(errors.Overloaded("busy", retry_after=2))
    assert isinstance(arrived, errors.Overloaded)
    assert arrived.retry_after == 2


def test_an_unknown_class_becomes_a_plain_error_with_the_same_message():
    error = to_error(Failure("CacheCold", "the cache is cold", "unknown", {"degrees": 4}))
    assert type(error) is DynamoError
    assert (error.message, error.outcome) == ("the cache is cold", "unknown")


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (PlacementChanged(outcome="unknown"), NodeUnavailable),
        (DamagedStore("a page is broken"), StorageError),
        (BrokenCart("not a cart"), InvalidRequest),
    ],
)
def test_an_error_of_one_module_arrives_as_the_public_one_that_it_is(error, kind):
    arrived = across(error)
    assert type(arrived) is kind
    assert (arrived.retryable, arrived.outcome) == (error.retryable, error.outcome)


def test_only_names_of_error_classes_choose_a_class():
    for kind in ("Exception", "KeyboardInterrupt", "Outcome", "annotations", "__doc__", ""):
        assert type(to_error(Failure(kind, "line", "not_applied", {}))) is DynamoError


def test_an_unknown_outcome_leaves_the_default_of_the_class():
    error = to_error(Failure("DeadlineExceeded", "late", "perhaps", {}))
    assert error.outcome == "unknown"


@pytest.mark.parametrize("kind", WITH_FACTS, ids=lambda kind: kind.__name__)
def test_missing_facts_have_defaults(kind):
    assert type(to_error(Failure(kind.__name__, "line", "unknown", {}))) is kind


@pytest.mark.parametrize(
    ("kind", "facts"),
    [
        ("QuorumNotMet", {"required": "two"}),
        ("QuorumNotMet", {"required": 1.5}),
        ("QuorumNotMet", {"required": []}),
        ("QuorumNotMet", {"acked": "n1"}),
        ("QuorumNotMet", {"acked": 3}),
        ("NodeUnavailable", {"reasons": ["ab"]}),
        ("NodeUnavailable", {"reasons": "ab"}),
        ("Overloaded", {"retry_after": "soon"}),
        ("Overloaded", {"retry_after": {}}),
        ("SiblingsFound", {"count": float("inf")}),
        ("TooManySiblings", {"count": float("nan")}),
        ("TooManySiblings", {"limit": "many"}),
    ],
)
def test_facts_of_a_wrong_type_are_refused(kind, facts):
    with pytest.raises(ProtocolError):
        to_error(Failure(kind, "line", "unknown", facts))
