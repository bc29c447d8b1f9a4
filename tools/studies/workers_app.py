"""The program that `studies.workers` tests. It connects on import, and its workers add to a
counter.

Web servers run its WSGI ``application``. When run as a script, its first argument says how to
create the workers: a `multiprocessing` start method, or ``"C code"``.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterable
from typing import Any

from dynamo_py.sync import connect

WORKERS = 4
ADDS_PER_REQUEST = 100
"""Number of increments that a web server's worker makes per request."""
TIMEOUT_S = 60.0

counter = connect().bucket("workers").counter(os.environ["COUNTER"])


def add(times: int) -> None:
    """Increment the counter ``times`` times."""
    for _ in range(times):
        counter.add(1, timeout=TIMEOUT_S)


def application(
    environ: dict[str, Any], start_response: Callable[[str, list[tuple[str, str]]], object]
) -> Iterable[bytes]:
    """Handle a WSGI request by incrementing the counter."""
    add(ADDS_PER_REQUEST)
    start_response("200 OK", [])
    return [b""]


def main(how: str, times: int) -> None:
    """Create workers that each increment the counter ``times`` times, and wait for them."""
    if how == "C code":
        # Calling libc directly bypasses Python's fork handlers, as a server that is written in C
        # may do.
        fork = ctypes.PyDLL(None).fork
        for _ in range(WORKERS):
            if fork() == 0:
                add(times)
                os._exit(0)
        for _ in range(WORKERS):
            os.wait()
        return
    context: Any = multiprocessing.get_context(how)
    workers = [context.Process(target=add, args=(times,)) for _ in range(WORKERS)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
