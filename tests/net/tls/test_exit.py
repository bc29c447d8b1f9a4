"""What the threads of this package do while the process exits."""

from __future__ import annotations

import subprocess
import sys

import pytest

PLENTY_S = 60.0

REPORT = """
import threading
from dynamo_py.runtime.application.exiting import after_exit_handlers

def report():  # Registered first, so it is called last.
    ours = [each for each in threading.enumerate() if each.name.startswith("dynamo_py")]
    for thread in ours:
        thread.join(5)
    print("still there:", *(thread.name for thread in ours if thread.is_alive()))

after_exit_handlers(report)
"""
HANDSHAKES = """
import ssl
from dynamo_py.net.tls.exit import BackgroundThread
from dynamo_py.net.tls.core import TlsSession

begun = threading.Semaphore(0)

def shake_hands():
    context = ssl.create_default_context()
    while True:
        TlsSession(context, remote="n1:1", host="n1").advance()
        begun.release()

for _ in range(3):
    BackgroundThread(shake_hands).start()
for _ in range(10):
    begun.acquire()
"""
FORGOTTEN_NODE = """
import sys
from dynamo_py.sync import open_node

node = open_node(data_dir=sys.argv[1], partitions=4)
node.store.bucket("carts").put("alice", b"apples")
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [HANDSHAKES, FORGOTTEN_NODE], ids=["handshakes", "node"])
def test_no_thread_works_on_when_the_process_exits(program, tmp_path):
    command = [sys.executable, "-c", REPORT + program, tmp_path / "data"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PLENTY_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "still there:\n"
