"""Quorums in numbers, against the sets that they stand for."""

from __future__ import annotations

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.errors import InvalidRequest
from dynamo_py.requests.coordinator.replicas.quorum import (
    Needs,
    majority,
    needs_of_get,
    needs_of_put,
    retry_read_quorum,
)
from dynamo_py.wire.client.values import ALL, MAJORITY, Quorum

N = st.integers(1, 16)


@pytest.mark.parametrize("n", range(1, 8))
def test_a_majority_is_the_smallest_number_of_which_any_two_overlap(n):
    def overlap(size: int) -> bool:
        quorums = [set(q) for q in combinations(range(n), size)]
        return all(a & b for a in quorums for b in quorums)

    assert majority(n) == next(size for size in range(1, n + 1) if overlap(size))


@given(N)
def test_an_unset_quorum_is_a_majority_without_dw_and_pw(n):
    assert needs_of_put(Quorum(), n, is_durable=True) == Needs(majority(n), 0)
    assert needs_of_get(Quorum(), n) == Needs(majority(n), 0)


@given(N, st.data())
def test_a_quorum_is_a_number_or_a_name(n, data):
    asked = data.draw(st.integers(1, n))
    for quorum, count in ((asked, asked), (ALL, n), (MAJORITY, majority(n))):
        assert needs_of_put(Quorum(quorum), n, is_durable=False).answers == count
        assert needs_of_get(Quorum(quorum), n).answers == count
        assert needs_of_put(Quorum(0, 0, quorum), n, is_durable=True).primaries == count
        assert needs_of_get(Quorum(0, 0, quorum), n).primaries == count


@given(N, st.sampled_from(["answers", "durable", "primaries"]), st.integers(1, 100))
def test_a_quorum_above_the_number_of_replicas_is_refused(n, field, beyond):
    quorum = Quorum()._replace(**{field: n + beyond})
    with pytest.raises(InvalidRequest, match="the replicas in force"):
        needs_of_put(quorum, n, is_durable=True)


@pytest.mark.parametrize("number", [-3, -1000])
def test_a_negative_quorum_that_is_no_name_is_refused(number):
    with pytest.raises(InvalidRequest):
        needs_of_get(Quorum(number), 3)


@given(N, st.data())
def test_dw_above_w_raises_the_number_of_acknowledgements(n, data):
    w, dw = data.draw(st.integers(1, n)), data.draw(st.integers(1, n))
    assert needs_of_put(Quorum(w, dw), n, is_durable=True).answers == max(w, dw)


@given(N)
def test_dw_is_refused_without_durable_acknowledgements(n):
    with pytest.raises(InvalidRequest, match="dw"):
        needs_of_put(Quorum(0, 1), n, is_durable=False)


@given(N, st.data())
def test_a_repeated_put_reads_from_a_majority_or_from_w_replicas(n, data):
    w, dw = data.draw(st.integers(0, n)), data.draw(st.integers(0, n))
    write = Quorum(w, dw, data.draw(st.integers(0, n)))
    needs = needs_of_get(retry_read_quorum(write, n), n)
    assert needs.primaries == 0
    assert needs.answers == min(majority(n), needs_of_put(write, n, is_durable=True).answers)
