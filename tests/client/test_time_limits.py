"""Each call of the client for threads keeps its ``timeout`` beside silent nodes, in gevent too."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dynamo_py.wire.client.values import Fetched

HELPERS = Path(__file__).resolve().parent.parent / "helpers"
PLENTY_S = 60.0

PROGRAM = """
import sys, threading, time

if sys.argv[1] == "patched first":
    from gevent import monkey
    monkey.patch_all()
from dynamo_py import DynamoError
from dynamo_py.sync import connect
from waiting_calls import waiting_calls

if sys.argv[1] == "patched before it connects":
    from gevent import monkey
    monkey.patch_all()
store = connect(*sys.argv[2:])
if sys.argv[1] == "patched after it has connected":  # As by gunicorn with --preload.
    from gevent import monkey
    monkey.patch_all()
store.bucket("users").get("alice", timeout=60)
print("connected", flush=True)
sys.stdin.readline()  # Then the nodes are silent.

def wait(call, name):
    began = time.perf_counter()
    try:
        result = call(timeout=0.3)
        if name in ("Bucket.scan", "Bucket.find"):
            list(result)
        elif name != "Bucket.get_many":  # It returns the errors.
            print(name, "has not waited")
    except DynamoError:
        pass
    if time.perf_counter() - began > 4:  # Less than a call takes that says nothing of its time.
        print(name, "took", time.perf_counter() - began)

calls = list(waiting_calls(store))
threads = [threading.Thread(target=wait, args=(call, name)) for name, call in calls]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(len(calls) > 40)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        "plain",
        "patched first",
        "patched before it connects",
        "patched after it has connected",
    ],
)
def test_each_call_keeps_its_time_beside_silent_nodes(how, cluster_elsewhere):
    if how != "plain":
        pytest.importorskip("gevent")  # It is not among the lowest versions that are tested.
    cluster = cluster_elsewhere
    cluster.answer_all(lambda message: Fetched(None, 0, ["n1"], False, 1))
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM, how, *cluster.addresses]
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(HELPERS)},
    ) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "connected\n"
        cluster.is_silent = True
        said, _ = program.communicate("silent\n", timeout=PLENTY_S)
    assert (said, program.returncode) == ("True\n", 0)
