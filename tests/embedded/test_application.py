"""The things that an embedded store shares with the application. For forks, see test_processes."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import itertools
import logging
import os
import sqlite3
import subprocess
import sys
import textwrap
import threading
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import trio

import dynamo_py
from dynamo_py import aio, sync
from dynamo_py.embedded.sharing import directory
from dynamo_py.errors import WrongState
from dynamo_py.runtime.application.node_threads import serving_node
from dynamo_py.runtime.observability import deferred_log
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.process_lock import is_locked
from dynamo_py.storage.replica.replica import Replica
from pytest_dynamo_py.stores import MemoryNode, MemoryStore

PLENTY_S = 60
SMALL = {"partitions": 4, "durability": "none"}
KINDS = {
    "shared": {"data_dir": "data", "shared": True, **SMALL},
    "unshared": {"data_dir": "data", **SMALL},
    "memory": {"data_dir": None},
}
each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and Linux's locks")


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def add(node):
    return node.store.bucket("b").counter("n").add(1)


def command(program: str) -> list[str]:
    return [sys.executable, "-c", f"SMALL = {SMALL}\n{textwrap.dedent(program)}"]


def output_of(program: str) -> list[str]:
    done = subprocess.run(command(program), capture_output=True, text=True, timeout=PLENTY_S)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


# --- file locks, descriptors and the working directory --------------------------------------------


@on_linux
@pytest.mark.slow
def test_reading_the_files_does_not_let_another_program_reset_sqlites_log():
    look = """
        import fcntl, sqlite3
        with open("data/store.sqlite3-shm", "r+b") as file:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 128)
            except BlockingIOError:
                print("in use")
        database = sqlite3.connect("data/store.sqlite3")
        database.execute("SELECT count(*) FROM records").fetchall()
        database.close()
    """
    with sync.open_node(**KINDS["shared"]) as node:
        assert not node.store.bucket("b").get("k").exists
        for file in filter(Path.is_file, Path("data").iterdir()):
            file.read_bytes()
        with closing(sqlite3.connect("data/store.sqlite3")) as own:
            own.execute("SELECT count(*) FROM records").fetchall()
        assert output_of(look) == ["in", "use"]
        assert os.path.exists("data/store.sqlite3-wal")
        with pytest.raises(WrongState, match="in use"):
            sync.open_node("data")
    assert not os.path.exists("data/store.sqlite3-wal")


@on_linux
@each_kind
def test_no_descriptor_is_inherited_by_a_command_or_stays_open(kind):
    def descriptors() -> set[int]:
        return {int(each.name) for each in list(Path("/proc/self/fd").iterdir()) if each.exists()}

    before = descriptors()
    with sync.open_node(**kind) as node:
        add(node)
        node.store.bucket("b").get("k")
        inherited = subprocess.check_output(["ls", "/proc/self/fd"], close_fds=False)
    assert inherited == subprocess.check_output(["ls", "/proc/self/fd"], close_fds=False)
    assert descriptors() <= before


def test_an_unshared_store_stays_in_its_directory_after_chdir():
    async def main() -> None:
        async with dynamo_py.open_node("data", **SMALL) as node:
            os.chdir("elsewhere")
            bucket = node.store.bucket("strong/b")

            async def write(transaction) -> None:
                transaction.write(bucket, "a", b"v" * 100_000)
                transaction.write(bucket, "b", b"v")

            await node.store.transaction(write)

    os.mkdir("elsewhere")
    trio.run(main)
    assert os.listdir() == []
    with sync.open_node("../data") as node:
        assert node.store.bucket("strong/b").count() == 2


# --- the exit and signals -------------------------------------------------------------------------


@pytest.mark.slow
def test_stores_work_until_the_last_exit_handler_and_are_then_closed():
    program = """
        import atexit, logging, threading, weakref
        def add(name):
            print(name, *{each.bucket("b").counter(name).add(1) for each in stores})
        atexit.register(add, "handler")
        weakref.finalize(add, add, "finalizer")
        from dynamo_py import sync
        nodes = [
            sync.open_node("shared", shared=True, **SMALL),
            sync.open_node("unshared", **SMALL),
            sync.open_node(None),
        ]
        server = sync.open_node(None, listen="127.0.0.1:0")
        stores = [*(each.store for each in nodes), sync.connect(server.addresses["client"])]
        handler = logging.Handler()
        handler.flush = lambda: add("log")
        threading.Thread(target=lambda: (threading.main_thread().join(), add("thread"))).start()
    """
    assert " ".join(output_of(program)) == "thread 1 finalizer 1 handler 1 log 1"
    assert not [*Path().glob("*/*-wal"), *Path().glob("*/node.sock")]


@pytest.mark.slow
def test_an_exit_handler_takes_over_even_if_no_thread_can_be_started():
    program = """
        import atexit, threading
        def refuse(thread):
            raise RuntimeError("can't create new thread at interpreter shutdown")
        @atexit.register
        def save():
            threading.Thread.start = refuse
            print(other.store.bucket("b").counter("n").add(1))
            owner.close()
            print(other.store.bucket("b").counter("n").add(1, timeout=50))
        from dynamo_py import sync
        owner, other = (sync.open_node("data", shared=True, **SMALL) for _ in range(2))
    """
    assert output_of(program) == ["1", "2"]
    assert not os.path.exists("data/node.sock")


@pytest.mark.slow
def test_an_exit_handler_can_be_the_first_to_import_and_open_a_store():
    program = """
        import atexit, threading
        async def add(client):
            async with client.open_store("file:data") as store:
                print(await store.bucket("b").counter("n").add(1))
        @atexit.register
        def save():
            import asyncio, trio, dynamo_py.aio
            from dynamo_py.caches.stores import store_at
            print(store_at("file:data").bucket("b").counter("n").add(1))
            asyncio.run(add(dynamo_py.aio))
            trio.run(add, dynamo_py)
    """
    assert output_of(program) == ["1", "2", "3"]
    assert not os.path.exists("data/node.sock")


@pytest.mark.slow
def test_signals_and_the_settings_of_the_process_belong_to_the_application():
    program = """
        import gc, logging, resource, signal, sys
        def settings():
            return (
                [signal.getsignal(each) for each in signal.valid_signals()],
                signal.set_wakeup_fd(-1),
                signal.pthread_sigmask(signal.SIG_BLOCK, []),
                (gc.get_threshold(), gc.get_freeze_count(), sys.getswitchinterval()),
                (resource.getrlimit(resource.RLIMIT_NOFILE), list(logging.root.handlers)),
            )
        def add(*_):
            print(other.store.bucket("b").counter("n").add(1, timeout=50))
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, add)
        before = settings()
        from dynamo_py import sync
        from dynamo_py.client.backends import blocking_links
        blocking_links.UNCHECKED_S = 1000  # The client writes to the closed connection.
        owner, other = (sync.open_node("data", shared=True, **SMALL) for _ in range(2))
        other.store.bucket("b").update("k", lambda _: signal.raise_signal(signal.SIGTERM) or b"v")
        owner.close()
        add()
        print(settings() == before)
    """
    assert output_of(program) == ["1", "2", "True"]


def interrupt_everywhere(call, *files):
    """Repeat ``call`` with Ctrl-C at each point of ``files`` at which Python handles signals."""

    def interrupt(frame, event, _) -> None:
        nonlocal left
        if event in ("call", "c_return") and frame.f_code.co_filename.endswith(files):
            left -= 1
            if not left:
                raise KeyboardInterrupt

    for point in itertools.count(1):
        left = point
        try:
            sys.setprofile(interrupt)
            call()
        except KeyboardInterrupt:
            pass
        finally:
            sys.setprofile(None)
        if left:
            assert point > 1
            return
        yield


def test_ctrl_c_while_connecting_leaves_no_lock_held():
    with sync.open_node(**KINDS["shared"]) as node:
        for _ in interrupt_everywhere(node._node._may_connect, "directory.py"):
            assert not directory._holds_process_lock()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_ctrl_c_in_a_fork_hook_leaves_the_store_and_its_log_working(monkeypatch):
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)

    def fork() -> None:
        os.waitpid(os.fork() or os._exit(0), 0)

    with sync.open_node(**KINDS["shared"]) as node:
        for _ in interrupt_everywhere(fork, "directory.py", "errands.py", "hosts.py"):
            assert not directory._holds_process_lock()
            node.store.bucket("b").overwrite("k", b"v", timeout=PLENTY_S)
            deferred_log.deliveries.add((is_delivered := threading.Event()).set)
            assert is_delivered.wait(PLENTY_S)


@on_linux
def test_ctrl_c_while_looking_for_the_owner_leaves_no_file_open():
    (path := Path("OWNER")).touch()
    before = len(os.listdir("/proc/self/fd"))
    for _ in interrupt_everywhere(lambda: is_locked(path), "process_lock.py"):
        assert len(os.listdir("/proc/self/fd")) <= before


@on_linux
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore:coroutine .* never awaited")
def test_closing_frees_the_sockets_of_interrupted_calls():
    before = len(os.listdir("/proc/self/fd"))
    with sync.open_node(None) as node:
        bucket = node.store.bucket("b")

        def interrupt_gets() -> None:
            for _ in interrupt_everywhere(lambda: bucket.get("k", r=1), "blocking_links.py"):
                bucket.get("k", r=1)

        (context := contextvars.Context()).run(interrupt_gets)
    gc.collect()
    assert len(os.listdir("/proc/self/fd")) <= before, context


@pytest.mark.slow
def test_a_signal_handler_does_not_wait_for_a_fork_that_waits_for_the_handler():
    program = """
        import os, threading, warnings
        from dynamo_py.storage.inline_reads import table_file
        warnings.simplefilter("ignore", DeprecationWarning)  # About forks with threads.
        has_stopped = threading.Event()
        def write():
            try:
                node.store.bucket("b").overwrite("k", b"v")
            except Exception as error:
                print(type(error).__name__, error.outcome)
            has_stopped.set()
        os.register_at_fork(before=write)  # It runs after the node has stopped.
        from dynamo_py import sync
        node = sync.open_node("data", shared=True, **SMALL)
        with table_file._of_process.locks[0]:  # As during a read of the tables.
            threading.Thread(target=lambda: os.fork() or os._exit(0)).start()
            has_stopped.wait()
            node.close()
    """
    assert output_of(program) == ["WrongState", "not_applied"]


# --- logging --------------------------------------------------------------------------------------


@contextmanager
def handling(emit):
    logger, handler = logging.getLogger("dynamo_py"), logging.Handler()
    handler.emit = emit
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield
    finally:
        deferred_log.deliveries.finish(PLENTY_S)
        logger.removeHandler(handler)


@each_kind
def test_a_log_handler_may_block_and_may_write_to_the_store(kind):
    is_released = threading.Event()

    def emit(record) -> None:
        is_released.wait(PLENTY_S)
        lines.overwrite(record.event, record.threadName.encode())

    with sync.open_node(**kind) as node:
        lines = node.store.bucket("log")
        with handling(emit):
            node.store.bucket("people", codec="json").ensure_index("city")
            is_released.set()
        assert lines.get("properties of a bucket set").one() == b"dynamo_py node"


def test_the_records_for_a_blocked_handler_are_limited_and_the_loss_is_reported(monkeypatch):
    monkeypatch.setattr(deferred_log, "RECORDS_MAX", 2)
    is_released, seen, log = threading.Event(), [], get_logger("dynamo_py.test")
    with handling(lambda record: (is_released.wait(PLENTY_S), seen.append(record.facts))):
        for numbers in (range(5), [5]):
            with serving_node("node"):
                for number in numbers:
                    log.info("line", number=number)
            is_released.set()
            deferred_log.deliveries.finish(PLENTY_S)
    assert seen == [{"number": 0}, {"number": 1}, {"lines": 3}, {"number": 5}]


@pytest.mark.slow
def test_a_log_handler_may_open_its_store_while_logging_is_being_configured():
    program = """
        import logging.config, os, warnings
        from dynamo_py import sync
        class Handler(logging.Handler):
            def __init__(self):
                super().__init__()
                Handler.lines = sync.open_node("data", shared=True, **SMALL).store.bucket("log")
            def emit(self, record):
                self.lines.overwrite(record.getMessage(), b"", timeout=50)
        logging.config.dictConfig({
            "version": 1,
            "disable_existing_loggers": False,
            "handlers": {"store": {"()": Handler}},
            "root": {"level": "DEBUG", "handlers": ["store"]},
        })
        warnings.simplefilter("ignore", DeprecationWarning)  # About forks with threads.
        if not os.fork():
            logging.info("child")
            os._exit(0)
        os.wait()
        print(Handler.lines.get("child", timeout=50).exists)
    """
    assert output_of(program) == ["True"]


# --- the garbage collector ------------------------------------------------------------------------


def in_next_write(monkeypatch, *calls) -> list:
    """Make ``calls`` in the node's thread, as a finalizer would. Collect results and errors."""
    write, outcomes = Replica.write, []

    def interrupted(*arguments, **options):
        monkeypatch.setattr(Replica, "write", write)
        for call in calls:
            try:
                outcomes.append(call())
            except Exception as error:
                outcomes.append(type(error))
        return write(*arguments, **options)

    monkeypatch.setattr(Replica, "write", interrupted)
    return outcomes


@pytest.mark.parametrize("kind", [*KINDS, "fixture"])
def test_a_thread_of_a_node_can_wait_only_for_other_nodes(kind, monkeypatch):
    callbacks = list(gc.callbacks)
    node = MemoryNode() if kind == "fixture" else sync.open_node(**KINDS[kind])
    store = MemoryStore(node) if kind == "fixture" else node.store
    with closing(node), store, sync.open_node(None) as other:
        bucket = store.bucket("b")

        def append() -> None:
            bucket.update("k", lambda old: (old or b"") + b"v")

        calls = append, lambda: bucket.overwrite("k", b""), lambda: add(other)
        outcomes = in_next_write(monkeypatch, *calls)
        append()
        assert outcomes == [WrongState, WrongState, 1]
        assert bucket.get("k").one() == b"v"
        assert gc.callbacks == callbacks


@each_kind
def test_a_thread_of_a_node_can_close_it(kind, monkeypatch):
    with leaving_no_thread():
        node = sync.open_node(**kind)
        outcomes = in_next_write(monkeypatch, node.close)
        with pytest.raises(dynamo_py.DynamoError):
            add(node)
    assert outcomes == [None]


@pytest.mark.parametrize("kind", ["shared", "unshared"])
def test_the_error_for_a_blocked_node_names_the_likely_causes(kind, monkeypatch):
    is_released = threading.Event()
    with sync.open_node(**KINDS[kind]) as node:
        in_next_write(monkeypatch, lambda: is_released.wait(PLENTY_S))
        with pytest.raises(dynamo_py.DynamoError, match=r"may be busy.*disk may be stalled"):
            node.store.bucket("b").overwrite("k", b"v", timeout=0.05)
        is_released.set()


@pytest.mark.slow
def test_a_finalizer_can_interrupt_a_call_at_any_allocation(monkeypatch):
    monkeypatch.setenv("PYTHONMALLOC", "debug")
    program = """
        import contextvars, gc
        from dynamo_py import sync
        contextvars.ContextVar("of the application").set(1)
        bucket, found = sync.open_store("memory:").bucket("b"), []
        class Session:
            def __del__(self):
                found.append(bucket.get("k").exists)
        for allocations in range(40):
            gc.set_threshold(1000, 1000)
            gc.collect(0)
            session = Session()
            session.cycle = session
            del session
            padding = [{0} for _ in range(200)]  # Only one collection becomes due.
            gc.set_threshold(gc.get_count()[0] + allocations)
            bucket.get("k")
            del padding
        print(*set(found))
        del Session.__del__
    """
    assert output_of(program) == ["False"]


@contextmanager
def leaving_no_thread():
    before = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - before:
        if thread.name.startswith("dynamo_py") and thread.is_alive():
            thread.join(PLENTY_S)
            assert not thread.is_alive()


@each_kind
def test_a_dropped_store_lasts_as_long_as_its_buckets(kind):
    async def in_asyncio() -> None:
        counter = (await aio.open_node(**kind)).store.bucket("b").counter("aio")
        gc.collect()
        assert await counter.add(1) == 1
        del counter
        _, pending = await asyncio.wait(
            asyncio.all_tasks() - {asyncio.current_task()}, timeout=PLENTY_S
        )
        assert not pending

    with leaving_no_thread():
        counter = sync.open_node(**kind).store.bucket("b").counter("sync")
        gc.collect()
        assert counter.add(1) == 1
        del counter
    with leaving_no_thread():
        asyncio.run(in_asyncio())


@pytest.mark.slow
def test_a_notebook_cell_can_open_its_store_again():
    with leaving_no_thread():
        for count in (1, 2, 3):
            store = sync.open_store("file:data")
            assert store.bucket("b").counter("n").add(1) == count
        store.close()


def test_a_dropped_node_keeps_serving_its_port():
    with closing(sync.open_node(None, listen="127.0.0.1:0")._node) as thread:
        gc.collect()
        with sync.connect(thread.addresses["client"]) as store:
            assert store.bucket("b").counter("n").add(1) == 1


# --- the interpreter lock -------------------------------------------------------------------------


@pytest.mark.slow
def test_gets_work_and_long_waits_continue_while_the_owner_keeps_the_gil(monkeypatch):
    program = """
        import ctypes, sys
        from dynamo_py import sync
        node, libc = sync.open_node("data", shared=True, **SMALL), ctypes.PyDLL(None)
        print(flush=True)
        input()
        libc.system(b"echo; read line")
        sys.stdin.read()
    """
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(command(program), **pipes) as owner:
        owner.stdout.readline()
        with sync.open_node(**KINDS["shared"]) as node:
            bucket, requests = node.store.bucket("b"), node.store.low_level.requests
            bucket.put("before", b"v")
            changes = iter(bucket.changes())
            assert next(changes).key == "before"
            owner.stdin.write(b"\n")
            owner.stdout.readline()
            assert bucket.get("before").one() == b"v"
            ask, timed_out = requests.ask, set()

            async def impatient(message, *, timeout_s):
                """Let the owner resume once a request of each waiter has timed out."""
                try:
                    return await ask(message, timeout_s=0.05 if len(timed_out) < 2 else timeout_s)
                except dynamo_py.DynamoError:
                    timed_out.add(threading.get_ident())
                    if len(timed_out) == 2:
                        owner.stdin.write(b"\n")
                    raise

            def write_under_lock() -> None:
                with node.store.lock("job", wait=PLENTY_S):
                    bucket.put("after", b"v")

            monkeypatch.setattr(requests, "ask", impatient)
            (writer := threading.Thread(target=write_under_lock)).start()
            assert next(changes).key == "after"
            writer.join()
