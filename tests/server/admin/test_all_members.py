"""One report is made of what all members answer."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from dynamo_py.errors import NodeUnavailable
from dynamo_py.server.admin.all_members import report_of_all
from dynamo_py.wire.client.cluster import (
    GetHints,
    GetTransfers,
    HintFigures,
    HintsKept,
    TransferFigures,
    Transfers,
)
from dynamo_py.wire.messages import Message

MOVE = TransferFigures(3, "n1", "n2", 1, 2, 10, 20, 1000, "copying")
KEPT = [HintsKept(name, "n4", 1, 10, 0, 0, -1) for name in ("n1", "n2")]


async def report(asked: Message, answers: dict[str, Message]) -> Message:
    """What is made of the answers of three members, of which n3 is down."""
    nodes = {name: SimpleNamespace(node=name, name=name) for name in ("n1", "n2", "n3", "n4")}

    def ask(view, node, message, *, wait_s, on_reply) -> None:
        assert message == asked
        on_reply(answers.get(node) or NodeUnavailable("gone"))

    view: Any = SimpleNamespace(nodes=nodes, up={"n2", "n1", "n4"})
    return await report_of_all(cast(Any, SimpleNamespace(ask=ask)), view, asked)


async def test_lists_are_joined_and_members_that_did_not_answer_are_named():
    answers: dict[str, Message] = {
        "n1": Transfers([], [("n1", 2)], [], []),
        "n2": Transfers([MOVE], [], [("n2", 1)], []),
    }
    joined = Transfers([MOVE], [("n1", 2)], [("n2", 1)], ["n3", "n4"])
    assert await report(GetTransfers(), answers) == joined


async def test_numbers_are_added_up():
    answers: dict[str, Message] = {
        kept.holder: HintFigures([kept], 3, [kept.holder], []) for kept in reversed(KEPT)
    }
    assert await report(GetHints(), answers) == HintFigures(KEPT, 6, ["n1", "n2"], ["n3", "n4"])


async def test_a_report_that_nobody_answers_is_empty():
    assert await report(GetTransfers(), {}) == Transfers([], [], [], ["n1", "n2", "n3", "n4"])
