"""Named random streams: independent of each other, and the same in every process."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.testing.machines.randomness import Streams


def draws(seed: int, name: str) -> list[float]:
    """The first numbers of a sequence."""
    generator = Streams(seed).named(name)
    return [generator.random() for _ in range(5)]


@pytest.mark.slow
@given(st.integers(), st.text())
def test_one_seed_and_name_give_one_sequence(seed: int, name: str) -> None:
    assert draws(seed, name) == draws(seed, name)


@given(
    st.tuples(st.integers(), st.text()),
    st.tuples(st.integers(), st.text()),
)
def test_different_seeds_or_names_give_different_sequences(
    one: tuple[int, str], other: tuple[int, str]
) -> None:
    assert (draws(*one) == draws(*other)) == (one == other)


def test_a_second_generator_of_a_name_starts_the_sequence_again() -> None:
    streams = Streams(7)
    first = streams.named("network").random()
    streams.named("disk").random()
    assert streams.named("network").random() == first


def test_a_known_stream_keeps_its_sequence() -> None:
    # Otherwise a seed would mean another run in another process or version.
    assert Streams(7).named("network").getrandbits(64) == 2860263622064480784
