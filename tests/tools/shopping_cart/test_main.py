"""`shopping-cart`: the checkout's commands, wrong command lines, and errors of the store."""

from __future__ import annotations

import json
import socket

import pytest

from dynamo_py import errors
from dynamo_py.carts import BrokenCart
from dynamo_py.client.backends.on_threads import ThreadRuntime
from shopping_cart.main import run


@pytest.mark.parametrize(
    "arguments",
    [
        ["nonsense"],
        ["add", "alice"],
        ["add", "alice", ""],
        ["add", "", "bread"],
        ["add", "alice", "bread", "0"],
        ["add", "alice", "bread", "1000001"],
        ["add", "alice", "bread", "many"],
        ["add", "alice", "two\nlines"],
        ["add", "alice", "x" * 201],
        ["show"],
        ["restock", "tea", "0"],
        ["orders", "alice", "--limit", "0"],
    ],
)
def test_a_wrong_command_line_is_one_line_and_status_2(arguments, capsys, unused_address):
    assert run(["--node", unused_address, *arguments]) == 2
    shown = capsys.readouterr()
    assert shown.out == ""
    assert shown.err.startswith("shopping-cart: ")
    assert shown.err.count("\n") == 1


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (errors.NodeUnavailable("nobody"), 3),
        (errors.QuorumNotMet("few", required=2), 4),
        (errors.DeadlineExceeded("late"), 4),
        (errors.InvalidRequest("never"), 5),
        (BrokenCart("not a cart"), 5),
    ],
)
def test_an_error_of_the_store_is_one_line_and_a_status(
    monkeypatch, capsys, unused_address, error, status
):
    def refuse(*arguments):
        raise error

    monkeypatch.setattr(ThreadRuntime, "connect", refuse)
    assert run(["--node", unused_address, "show", "alice"]) == status
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"shopping-cart: {error}")


def test_a_cart_is_checked_out_once_its_items_are_in_stock(dynamo_store, capsys):
    def ask(line, status=0):
        assert run(["--node", dynamo_store.address, "--json", *line.split()]) == status
        return None if status else json.loads(capsys.readouterr().out.splitlines()[-1])

    assert ask("add alice tea 2") == {"tea": 2}
    ask("checkout alice", status=5)
    assert ask("restock tea 3") == {"item": "tea", "left": 3}
    order = ask("checkout alice")
    assert (order["number"], order["items"]) == (1, {"tea": 2})
    ask("checkout alice", status=1)
    assert ask("orders alice") == {"orders": [order]}
    assert ask("stock tea") == {"item": "tea", "left": 1}


def test_a_port_in_use_is_one_line_and_status_5(capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert run(["web", "--port", str(port)]) == 5
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"shopping-cart: cannot listen on 127.0.0.1:{port}")
    assert line.endswith("choose another port with --port")


def test_help_succeeds_and_is_shown_where_the_command_is_missing(capsys):
    assert run(["--help"]) == 0
    assert "Commands:" in capsys.readouterr().out
    assert run([]) == 2
    assert "Commands:" in capsys.readouterr().err
