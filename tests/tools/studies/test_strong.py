"""What counts as a key's next success after a failure."""

from __future__ import annotations

import math

import pytest
import trio

from dynamo_py.errors import ConditionFailed, DeadlineExceeded, QuorumNotMet, WriteExpired
from dynamo_py.wire.client.values import Get, Quorum
from studies.strong import KILLED, Answers, NodeFailure


class Requests:
    """Each request takes a second, and raises ``error`` if there is one."""

    error: Exception | None = None

    async def ask(self, message: Get, *, timeout_s: float) -> Get:
        await trio.sleep(1.0)
        if self.error is not None:
            raise self.error
        return message


async def test_every_key_has_to_be_answered_again(autojump_clock) -> None:
    answers, requests = Answers(), Requests()
    observed = answers.requests(requests)

    async def get(key: bytes) -> None:
        await observed.ask(Get(key, Quorum(), 0, None), timeout_s=5.0)

    await get(b"a")
    await get(b"b")
    failure = NodeFailure(KILLED, trio.current_time())
    await get(b"a")
    assert answers.next_s(failure) == math.inf
    requests.error = DeadlineExceeded("late")
    with pytest.raises(DeadlineExceeded):
        await get(b"b")
    requests.error = QuorumNotMet("alone", required=2, acked=("n1",))
    with pytest.raises(QuorumNotMet):
        await get(b"b")
    assert answers.next_s(failure) == math.inf
    requests.error = ConditionFailed("the key has a value")
    with pytest.raises(ConditionFailed):
        await get(b"b")
    assert answers.next_s(failure) == pytest.approx(4.0)
    assert (answers.errors.total(), answers.without_majority) == (1, 1)


@pytest.mark.parametrize(("outcome", "failed"), [("not_applied", 0), ("unknown", 1)])
async def test_a_write_that_the_client_sends_again_has_not_failed(autojump_clock, outcome, failed):
    answers, requests = Answers(), Requests()
    requests.error = WriteExpired("too old", outcome=outcome)
    with pytest.raises(WriteExpired):
        await answers.requests(requests).ask(Get(b"a", Quorum(), 0, None), timeout_s=5.0)
    assert answers.errors.total() == failed
