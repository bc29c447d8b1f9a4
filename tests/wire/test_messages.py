"""What messages may declare."""

from __future__ import annotations

from pathlib import Path

import pytest

from dynamo_py.wire import messages, topics
from dynamo_py.wire.client.cluster import GetStatus, Status
from dynamo_py.wire.messages import DECLARED, Message, Request, message, request
from dynamo_py.wire.rights import ANY_USER, read_of


@pytest.mark.parametrize("number", [3, *messages.RETIRED])
def test_a_number_is_never_given_to_another_message(number):
    with pytest.raises(TypeError, match="belongs to another message"):

        @message(number)
        class Another(Message, frozen=True):
            pass


@pytest.mark.parametrize("number", [255, 256, -1])
def test_no_message_has_the_escape_or_a_number_that_does_not_fit_into_a_frame(number):
    with pytest.raises(TypeError, match="reserved as the escape"):

        @message(number)
        class Another(Message, frozen=True):
            pass


def test_a_request_of_clients_has_to_say_which_right_it_needs():
    with pytest.raises(TypeError, match="needs"):
        request(200, changes_state=False)


def test_a_request_that_any_user_may_send_has_to_say_what_its_answer_shows():
    with pytest.raises(TypeError, match="or `shows`"):

        @request(200, changes_state=False, needs=ANY_USER)
        class ForAnybody(Request[Status], frozen=True):
            pass


def test_a_right_is_needed_for_what_the_request_names():
    with pytest.raises(TypeError, match="has no key"):

        @request(200, changes_state=False, needs=read_of("key"))
        class WithoutKey(Request[Status], frozen=True):
            pass


def test_what_was_refused_is_not_declared():
    assert 200 not in {each.number for each in DECLARED.values()}


def test_a_request_knows_its_answer():
    assert DECLARED[GetStatus].answer is Status
    assert DECLARED[Status].answer is None


def test_every_module_of_messages_is_a_topic():
    wire = Path(messages.__file__).parent
    files = {f for folder in ("client", "peer") for f in (wire / folder).glob("[a-z]*.py")}
    assert {Path(str(topic.__file__)) for topic in topics.TOPICS} == files
