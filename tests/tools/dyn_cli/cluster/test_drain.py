"""`cluster drain`."""

from __future__ import annotations

import json

from dyn_cli.main import run
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.members import Drained, HintsLeft


def test_a_drained_node_may_be_stopped_and_hints_that_stay_are_named(admin, capsys):
    admin.answers["drain"] = [
        Drained(False, 0, [HintsLeft("n3", 2, "is down")]),
        Drained(True, 0, []),
    ]
    assert run(["cluster", "drain", "n2"]) == 0
    first, second = capsys.readouterr().out.splitlines()
    assert "n2 is drained" in first
    assert "may be stopped" in first
    assert second == "2 hints for n3 stay on its disk: n3 is down"
    assert run(["cluster", "drain", "n2"]) == 0
    assert "was drained already" in capsys.readouterr().out


def test_the_document_of_a_drain_has_what_is_left(admin, capsys):
    admin.answers["drain"] = [Drained(False, 0, [HintsLeft("n3", 2, "is down")])]
    assert run(["cluster", "drain", "n2", "--json"]) == 0
    left = [{"target": "n3", "hints": 2, "reason": "is down"}]
    assert json.loads(capsys.readouterr().out) == {"node": "n2", "already": False, "left": left}


def test_a_node_that_is_needed_is_refused_with_the_reason(admin, capsys):
    admin.answers["drain"] = [WrongState("n2 is not drained: n1 is down")]
    assert run(["cluster", "drain", "n2"]) == 5
    assert "n1 is down" in capsys.readouterr().err
