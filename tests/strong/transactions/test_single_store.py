"""Transactions on an embedded store, from Python and from the command line."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from dynamo_py import InvalidRequest
from dynamo_py.sync import open_node

FAILING_RELEASE = """
import os, runpy
from dynamo_py import Overloaded
from dynamo_py.requests.strong.coordinator import StrongCoordinator
from dynamo_py.requests.strong.transactions.steps import StepRunner

async def failing(runner, step, deadline, run=StepRunner.run):
    if step.kind == "apply":
        {fault}
    await run(runner, step, deadline)

StepRunner.run = failing
StrongCoordinator.proposal_for_batch = lambda *arguments: None
runpy.run_module("dyn_cli", run_name="__main__")
"""
DYING_AFTER_BATCH = """
import os, runpy
from dynamo_py.requests.strong.proposals import Proposals

Proposals.choose = lambda *arguments: os._exit(9)
runpy.run_module("dyn_cli", run_name="__main__")
"""


def test_missing_keys_share_no_mutable_default():
    missing = object()

    class ComparedByIdentity:
        def __init__(self):
            self.names = []

    def deposit(tx):
        assert tx.read(accounts, "ann", missing) is missing
        ann, bob = tx.read_many(accounts, ["ann", "bob"], ComparedByIdentity()).values()
        assert ann.names is not bob.names
        for name, account in tx.read_many(accounts, ["ann", "bob"], {"names": []}).items():
            account["names"].append(name)
            tx.write(accounts, name, account)

    with open_node(None, codec="json") as node:
        accounts = node.store.bucket("strong/accounts")
        node.store.transaction(deposit)
        assert accounts.get("bob").one() == {"names": ["bob"]}


def test_a_generator_function_is_rejected():
    with open_node(None) as node, pytest.raises(InvalidRequest, match="generator"):
        node.store.transaction(lambda tx: (yield))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "status"),
    [
        (FAILING_RELEASE.format(fault="os._exit(9)"), 9),
        (FAILING_RELEASE.format(fault="raise Overloaded('')"), 4),
        (DYING_AFTER_BATCH, 9),
    ],
    ids=["killed in a release", "failed release", "killed after a batch"],
)
def test_the_first_scan_after_an_interrupted_commit_sees_all_of_it(tmp_path, program, status):
    with open_node(tmp_path):
        pass
    document = {"keys": [{"bucket": "strong/b", "key": key, "value": 1} for key in "ab"]}
    command = [sys.executable, "-c", program, "--data", tmp_path, "transaction"]
    done = subprocess.run(command, input=json.dumps(document), text=True, check=False)
    assert done.returncode == status
    with open_node(tmp_path) as node:
        assert sorted(node.store.bucket("strong/b").scan()) == ["a", "b"]
