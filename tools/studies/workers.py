"""Checks that no counter increment is lost, however a Python program creates its workers.

``python -m studies.workers`` (run in ``tools``) starts three real nodes and a series of programs.
Each program connects first, and then creates four workers that increment a counter 10,000 times in
total. The workers are created by `multiprocessing` with each of its start methods, by a fork from C
code, and by gunicorn and uWSGI if they are installed.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import click
import trio

from dyn_cli.dev.temporary import listens, temporary_cluster, wait_until
from dynamo_py.client.connecting import connect
from studies.objectives import (
    Objective,
    directory_option,
    print_progress,
    run_study,
)

WORKERS, ADDS_PER_REQUEST = 4, 100
"""Copied from `studies.workers_app`, because importing that module connects to a cluster."""
APP = "studies.workers_app"
START_S_MAX = 60.0
END_S_MAX = 60.0
ANSWER_S_MAX = 120.0

PROGRAMS = ("fork", "forkserver", "spawn", "C code")
GUNICORN = f"gunicorn {APP}:application --workers {WORKERS} --bind"
UWSGI = (
    f"uwsgi --master --die-on-term --need-app --virtualenv {sys.prefix} --processes {WORKERS}"
    f" --module {APP}:application --http-socket"
)
SERVERS = {
    "gunicorn": f"{GUNICORN} AT",
    "gunicorn --preload": f"{GUNICORN} AT --preload",
    "gunicorn --preload, gevent": f"{GUNICORN} AT --preload --worker-class gevent",
    "uwsgi": f"{UWSGI} AT",
    "uwsgi --lazy-apps": f"{UWSGI} AT --lazy-apps",
    "uwsgi --threads 4": f"{UWSGI} AT --threads 4",
}
"""The command for each web server. ``AT`` is a placeholder for the address to listen on."""


def run_program(how: str, additions: int, environment: Mapping[str, str]) -> None:
    """Run a program that creates its own workers with the method ``how``."""
    command = [sys.executable, "-m", APP, how, f"{additions // WORKERS}"]
    subprocess.run(command, env=environment, check=True)


def run_server(command: Sequence[str], additions: int, environment: Mapping[str, str]) -> None:
    """Run a web server, and send it requests that make its workers increment the counter."""
    # Let the kernel choose a free port, and release it for the server.
    with socket.create_server(("127.0.0.1", 0)) as free:
        at = f"127.0.0.1:{free.getsockname()[1]}"
    server = subprocess.Popen(
        [at if word == "AT" else word for word in command],
        env=environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        trio.run(lambda: wait_until(lambda: listens(at), "nobody listens", within_s=START_S_MAX))
        visit = partial(_visit, f"http://{at}/")
        with ThreadPoolExecutor(2 * WORKERS) as visitors:
            list(visitors.map(visit, range(additions // ADDS_PER_REQUEST)))
    finally:
        server.terminate()
        server.wait(END_S_MAX)


def _visit(url: str, _: int) -> None:
    with urllib.request.urlopen(url, timeout=ANSWER_S_MAX) as answer:
        answer.read()


async def _study(ways: Sequence[str], additions: int, parent: Path | None) -> Sequence[Objective]:
    """Run each way of creating workers with its own counter, and report the lost additions."""
    objectives = []
    async with temporary_cluster(parent=parent, is_secure=True) as cluster:
        environment = {
            **os.environ,
            **cluster.variables,
            "DYN_NODES": ",".join(cluster.addresses),
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent.parent), *sys.path]),
        }
        async with connect(*cluster.addresses, **cluster.access) as store:
            for name in ways or (*PROGRAMS, *SERVERS):
                # `studies.workers_app` takes the key of its counter from this variable.
                environment["COUNTER"] = name
                if name in PROGRAMS:
                    run = partial(run_program, name, additions, environment)
                else:
                    program, *options = SERVERS[name].split()
                    found = shutil.which(program, path=f"{sys.prefix}/bin:{os.environ['PATH']}")
                    if found is None:
                        print_progress(f"{program} is not installed")
                        continue
                    run = partial(run_server, [found, *options], additions, environment)
                print_progress(name)
                await trio.to_thread.run_sync(run)
                counted = await store.bucket("workers").counter(name).value()
                objectives.append(Objective(f"lost by {name}", abs(additions - counted), 0))
    return objectives


@click.command()
@click.argument("ways", nargs=-1, type=click.Choice([*PROGRAMS, *SERVERS]))
@click.option("--additions", type=click.IntRange(min=400), default=10_000, show_default=True)
@directory_option
def main(**options: Any) -> None:
    """Increment a counter from worker processes, and report how many increments are lost.

    WAYS selects the methods for creating the workers. By default, all methods are tested.
    """
    ways = options["ways"]
    # Round down, so that the additions divide evenly among both the workers and the requests.
    step = WORKERS * ADDS_PER_REQUEST
    additions = options["additions"] // step * step
    raise SystemExit(run_study(partial(_study, ways, additions, options["directory"])))


if __name__ == "__main__":
    main()
