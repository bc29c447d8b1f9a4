"""Errors of dyn-cli stay short and fast, however long the input is that they quote."""

from __future__ import annotations

import json

import click
import pytest

from dyn_cli.framework.failures import Refused, message_of
from dyn_cli.main import run
from dynamo_py.runtime.observability.printable import MESSAGE_CHARACTERS_MAX

LONG = "x" * 100_000


@pytest.mark.parametrize(
    "word",
    [LONG, "s3://" + ":/" * 50_000, "\0" * 1500],
    ids=["word", "url", "unprintable"],
)
def test_a_message_keeps_its_start_and_its_advice(word):
    for kind in (click.UsageError, Refused):
        message = message_of(kind(f"there is no {word} here: add one"))
        assert len(message) <= MESSAGE_CHARACTERS_MAX
        assert message.startswith("there is no ")
        assert message.endswith(" here: add one")


def test_a_long_password_is_hidden_before_the_message_is_shortened():
    assert message_of(click.UsageError(f"not s3://ann:{LONG}@host")) == "not s3://ann:***@host"


def test_a_long_argument_is_shortened_in_text_and_in_json(tmp_path, capsys):
    line = ["--data", str(tmp_path), "get", "k", LONG]
    assert run(line) == 2
    assert len(capsys.readouterr().err) < 1000
    assert run([*line, "--json"]) == 2
    assert len(json.loads(capsys.readouterr().out)["error"]["message"]) < 1000
