"""Real Celery workers: processes that share a directory, and threads that connect to a node."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from dynamo_py import sync
from dynamo_py.caches import stores

celery = pytest.importorskip("celery")
tasks = pytest.importorskip("celery_tasks")
chord, group, echo = celery.chord, celery.group, tasks.echo

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["prefork", "threads"], autouse=True)
def directory(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("celery")
    (directory / "queue").mkdir()
    with ExitStack() as stack:
        if request.param == "prefork":
            url = (directory / "data").as_uri()
        else:
            node = stack.enter_context(sync.open_node(None, listen="127.0.0.1:0"))
            url = f"dynamo://{node.addresses['client']}"
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(stores, "_stores", {})
        stack.callback(lambda: stores.store_at(url).close())
        stack.enter_context(tasks.create_app(directory, url.replace("file:", "dynamo+file:")))
        options = f"-A celery_tasks worker -P {request.param} -c 3 --max-tasks-per-child 25"
        worker = subprocess.Popen(
            [sys.executable, "-m", "celery", *options.split()],
            cwd=directory,
            env={**os.environ, "DYN_URL": url, "PYTHONPATH": str(Path(tasks.__file__).parent)},
            process_group=0,
        )
        stack.enter_context(worker)
        # After SIGTERM, Celery's pool waits forever for a child that it was just replacing.
        stack.callback(os.killpg, worker.pid, signal.SIGKILL)
        yield directory


def run(signature):
    return signature.delay().get(timeout=60, interval=0.05)


def test_tasks_and_groups_return_values_and_errors():
    assert run(group(echo.s(1), tasks.retry_once.s(2))) == [1, 2]
    with pytest.raises(TypeError):
        run(tasks.multiply.s(None, 2))


def test_a_chord_of_redelivered_tasks_calls_back_once(directory):
    values = list(range(20))
    assert run(chord([tasks.deliver_twice.s(n) for n in values], tasks.record.s())) == values
    run(group([echo.s(n) for n in range(6)]))  # A second callback would be ahead of these.
    assert (directory / "callbacks").read_text() == f"{values}\n"


def test_a_result_may_exceed_the_size_limit_of_a_value():
    assert len(run(tasks.multiply.s("x", 17 * 2**20))) == 17 * 2**20


HEADERS = {
    "empty": (list, []),
    "generator": (lambda: (echo.s(n) for n in range(3)), [0, 1, 2]),
    "ignored result": (lambda: [echo.s(1).set(ignore_result=True), echo.s(2)], [1, 2]),
    "retry and chain": (lambda: [tasks.retry_once.s(1), echo.s(2) | echo.s()], [1, 2]),
    "chord": (lambda: [chord([echo.s(1), echo.s(2)], echo.s()), echo.s(3)], [[1, 2], 3]),
    "nested group": (lambda: [echo.s(1) | group(echo.s(), echo.s()), echo.s(2)], [[1, 1], 2]),
    "added task": (lambda: [tasks.extend_chord.s(1), echo.s(3)], [1, 2, 3]),
    "replaced task": (lambda: [tasks.become_group.s("abcdef"), echo.s(3)], [[*"abcdef"], 3]),
}


@pytest.mark.parametrize("name", HEADERS)
def test_a_callback_gets_the_results_in_the_shape_of_its_header(name):
    header, expected = HEADERS[name]
    assert run(chord(header(), echo.s())) == expected


def test_a_chord_with_a_frozen_header_can_run_again():
    signature = chord([echo.s(1), echo.s(2)], echo.s())
    signature.tasks = group(signature.tasks)
    signature.tasks.freeze()
    assert run(signature) == run(signature) == [1, 2]


def test_a_failed_task_fails_the_callback():
    result = chord([echo.s(1), tasks.multiply.s(None, 2) | echo.s()], echo.s()).delay()
    error = celery.result.AsyncResult(result.id).get(timeout=60, interval=0.05, propagate=False)
    assert isinstance(error, celery.exceptions.ChordError)
    assert "TypeError" in str(error)
