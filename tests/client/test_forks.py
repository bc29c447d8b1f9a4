"""Stores in forked processes. C code that forks, as uWSGI does, tells Python nothing of it."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

from dynamo_py import sync
from dynamo_py.runtime.process_id import process_id

PLENTY_S = 60.0

FORKS = """
import ctypes, os, sys

fork = {"Python": os.fork, "C code": ctypes.PyDLL(None).fork}[sys.argv[1]]

def child(work):
    pid = fork()
    if pid == 0:
        try:
            work()
        except BaseException as error:
            print(f"{type(error).__name__}: {error}", flush=True)
            os._exit(1)
        os._exit(0)
    return pid

def status(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
"""


@pytest.fixture(params=["Python", "C code"])
def run(request):
    """Run a program in which ``child`` forks, and return what it prints."""

    def run(program: str, *arguments: str) -> str:
        source = FORKS + textwrap.dedent(program)
        warnings = ("-Wdefault::ResourceWarning", "-Wignore:This process:DeprecationWarning")
        command = [sys.executable, *warnings, "-c", source, request.param]
        command += arguments
        done = subprocess.run(command, capture_output=True, text=True, timeout=PLENTY_S)
        assert (done.stderr, done.returncode) == ("", 0)
        return done.stdout

    return run


# A shared store has threads. If C code forks while one of them waits for the GIL, the interpreter
# itself deadlocks in the child, so only Python forks that store here.
each_kind_of_store = pytest.mark.parametrize(
    ("run", "opened"),
    [
        ("Python", "connect(sys.argv[2])"),
        ("C code", "connect(sys.argv[2])"),
        ("Python", "open_node(sys.argv[3], shared=True, partitions=4).store"),
    ],
    indirect=["run"],
)


@pytest.fixture
def address(tmp_path):
    with sync.open_node(data_dir=tmp_path / "d", partitions=4, listen="127.0.0.1:0") as node:
        yield node.addresses["client"]


def test_each_process_has_an_id_of_its_own(run):
    program = """
        from dynamo_py.runtime.process_id import process_id

        def check():
            assert process_id() == os.getpid() != parent

        parent = process_id()
        assert parent == os.getpid()
        print([status(child(lambda: (check(), status(child(check))))) for _ in range(2)])
    """
    assert run(program) == "[0, 0]\n"
    assert process_id() == process_id()


@pytest.mark.slow
def test_forked_processes_have_connections_of_their_own_and_a_forgotten_close_is_no_harm(
    run, address
):
    program = """
        import threading
        from dynamo_py.sync import connect

        plenty = {"timeout": 60}
        store = connect(sys.argv[2])
        users = store.bucket("users", codec="json")
        users.put("parent", "parent", **plenty)

        def use(name):
            users.put("all", name, **plenty)  # With another's write id it would be the same write.
            for number in range(5):
                users.put(f"{name} {number}", [name, number], **plenty)
                assert users.get("parent", **plenty).one() == "parent"
                assert users.get(f"{name} {number}", **plenty).one() == [name, number]

        def use_in_threads(name):
            threads = [threading.Thread(target=use, args=(f"{name} {n}",)) for n in range(2)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

        def change(value):
            if not changed_by:  # Fork in the middle of a call, which both processes end.
                pid = fork()
                changed_by.append("child" if pid == 0 else "parent")
                assert pid == 0 or status(pid) == 0
            return [*(value or []), *changed_by]

        changed_by = []
        parent = os.getpid()
        children = [child(lambda: use("a")), child(lambda: use_in_threads("b"))]
        use("parent itself")
        assert [status(each) for each in children] == [0, 0]
        users.update("changed", change, **plenty)
        if os.getpid() != parent:
            os._exit(0)
        assert sorted(users.get("all", **plenty).values) == ["a", "b 0", "b 1", "parent itself"]
        assert users.get("changed", **plenty).one() == ["child", "parent"]
        print("the end", flush=True)
        # The store is not closed.
    """
    assert run(program, address) == "the end\n"


WORKERS = """
import ctypes, multiprocessing, os, sys
from dynamo_py.sync import connect

# Like a web application, the module connects on import, before any worker exists.
counter = connect(sys.argv[1]).bucket("workers").counter("n")

def add():
    for _ in range(25):
        counter.add(1, timeout=60)

if __name__ == "__main__":
    if sys.argv[2] == "C code":
        for _ in range(4):
            if ctypes.PyDLL(None).fork() == 0:
                add()
                os._exit(0)
        assert [os.wait()[1] for _ in range(4)] == [0] * 4
    else:
        workers = [multiprocessing.get_context(sys.argv[2]).Process(target=add) for _ in range(4)]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    print(counter.value(timeout=60))
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn", "C code"])
def test_every_addition_counts_however_a_program_starts_its_workers(method, address, tmp_path):
    (tmp_path / "workers.py").write_text(WORKERS)
    command = [sys.executable, tmp_path / "workers.py", address, method]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PLENTY_S)
    assert (done.stdout, done.returncode) == ("100\n", 0), done.stderr


@pytest.mark.slow
def test_a_child_that_ends_or_closes_the_store_leaves_the_connections_of_its_parent(run, address):
    program = """
        from dynamo_py.sync import connect

        store = connect(sys.argv[2])
        links = set(store._runner.run.__self__._pool._sockets)
        if not fork():
            sys.exit()  # As a worker does: what is registered for the end is called.
        assert status(-1) == 0
        assert status(child(store.close)) == 0
        assert not store.bucket("b").get("k").exists
        assert links == set(store._runner.run.__self__._pool._sockets), "none was made again"
        print("the end")
    """
    assert run(program, address) == "the end\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "opened", "library"),
    [
        ("Python", "await aio.connect(sys.argv[2])", "aio"),
        ("C code", "await aio.connect(sys.argv[2])", "aio"),
        # A node has threads, so C code cannot fork it safely. See `each_kind_of_store`.
        ("Python", "sync.open_node(data_dir=sys.argv[2])", "sync"),
        ("Python", "await aio.open_node(data_dir=sys.argv[2])", "aio"),
    ],
    indirect=["run"],
)
def test_what_a_child_cannot_use_says_so(run, opened, library, tmp_path, address):
    program = f"""
        import asyncio
        from dynamo_py import aio, sync

        async def opened():
            return {opened}

        loop = asyncio.new_event_loop()
        opened = loop.run_until_complete(opened())
        bucket = getattr(opened, "store", opened).bucket("b")

        def use():
            if "{library}" == "sync":
                bucket.get("k")
            else:
                asyncio.run(bucket.get("k"))

        assert status(child(use)) == 1
        if "{library}" == "sync":
            opened.close()
        else:
            loop.run_until_complete(opened.aclose())
        loop.close()
    """
    where = str(tmp_path / "n") if "open_node" in opened else address
    said = run(program, where)
    assert said.startswith("WrongState: this ")
    assert "in the process that this one was forked from" in said


@pytest.mark.slow
def test_a_forked_process_writes_strong_keys_in_a_lane_of_its_own(run, address):
    program = """
        from dynamo_py.causality import decode_context
        from dynamo_py.causality.attempts import write_ids_of
        from dynamo_py.causality.write_ids import LANE_BYTES, strong_sequence_of
        from dynamo_py.sync import connect

        def lane():
            stored = store.bucket("strong/seats").overwrite("12A", b"ann")
            (write_id,) = write_ids_of(decode_context(stored.context.data).seen)
            assert strong_sequence_of(write_id)
            return write_id[:LANE_BYTES]

        def check():
            assert lane() != parents

        with connect(sys.argv[2]) as store:
            parents = lane()
            print(status(child(check)))
    """
    assert run(program, address) == "0\n"


@pytest.mark.slow
@each_kind_of_store
def test_a_child_uses_the_properties_that_its_parent_has_just_set(run, opened, address, tmp_path):
    program = f"""
        from dynamo_py.sync import connect, open_node

        store = {opened}
        store.admin.set_bucket("people/", codec="json", timeout=60)
        store.admin.set_bucket("users", codec="cbor", resolver="last_write_wins", timeout=60)
        known = store._calls._requests.properties_of
        before = known("users"), known("people/a")

        def use():
            store.bucket("users").overwrite("ann", {{"age": 31}}, timeout=60)
            assert (known("users"), known("people/a")) == before
            assert store.bucket("users").get("ann", timeout=60).one() == {{"age": 31}}

        print(status(child(use)), status(child(lambda: os._exit(status(child(use))))))
    """
    assert run(program, address, str(tmp_path / "shared")) == "0 0\n"


@pytest.mark.slow
@each_kind_of_store
def test_a_child_uses_the_properties_that_changed_while_its_parent_was_idle(
    run, opened, address, tmp_path
):
    program = f"""
        from dynamo_py.client.transport.connector import Connector
        from dynamo_py.sync import connect, open_node

        Connector.inherited_ring_s = 60
        store = {opened}
        users = store.bucket("users")

        def write():
            users.overwrite("ann", {{"age": 31}}, timeout=60)

        def read():
            assert users.get("ann", timeout=60).one() == {{"age": 31}}

        status(child(lambda: store.admin.set_bucket("users", codec="cbor", timeout=60)))
        print(status(child(write)), status(child(read)))
    """
    assert run(program, address, str(tmp_path / "shared")) == "0 0\n"


@pytest.mark.slow
def test_a_child_avoids_a_failed_node_and_asks_again_if_it_gets_no_ring(run, address):
    program = """
        import math
        from dynamo_py.sync import NodeUnavailable, connect

        async def no_ring(timeout_s):
            raise NodeUnavailable("no node answered")

        async def refresh_at():
            return requests.runtime._refresh_at

        def check():
            requests.session.fetch_ring = no_ring
            assert requests.runtime.run(refresh_at()) < math.inf
            assert "failed:1" in requests.runtime.stats.avoid_until

        with connect(sys.argv[2]) as store:
            requests = store._calls._requests
            requests.session.router.failed("failed:1", requests.monotonic())
            print(status(child(check)))
    """
    assert run(program, address) == "0\n"


@pytest.mark.slow
@pytest.mark.parametrize("run", ["C code"], indirect=True)
def test_copies_restored_from_one_memory_image_lose_no_write(run, address):
    program = """
        import gc, socket, time
        from dynamo_py.client.routing.lanes import SUFFIX_AGE_MS_MAX
        from dynamo_py.sync import connect

        store, parent = connect(sys.argv[2], codec="json", timeout=60), os.getpid()
        plain, strong = store.bucket("plain"), store.bucket("strong/s")
        writes = [
            lambda: plain.counter("counter").add(1),
            lambda: plain.update("update", lambda old: (old or 0) + 1),
            lambda: plain.put("put", os.urandom(8).hex()),
            lambda: strong.counter("counter").add(1),
            lambda: store.transaction(
                lambda tx: tx.write(strong, "tx", (tx.read(strong, "tx") or 0) + 1)
            ),
        ]

        def restored(first):
            os.getpid = lambda: parent
            for write in writes[first:] + writes[:first]:
                write()

        restored(0)
        for each in gc.get_objects():
            if isinstance(each, socket.socket) and each.family == socket.AF_INET:
                each.shutdown(socket.SHUT_RDWR)
        time.sleep(SUFFIX_AGE_MS_MAX / 1000)  # No image is saved and restored faster.
        for first in sorted(2 * list(range(len(writes)))):
            assert status(child(lambda: restored(first))) == 0
        print(plain.counter("counter").value(), strong.counter("counter").value())
        print(plain.get("update").one(), strong.get("tx").one(), len(plain.get("put").values))
        store.close()
    """
    assert run(program, address).split() == ["11"] * 5
