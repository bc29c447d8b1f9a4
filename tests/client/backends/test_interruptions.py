"""An exception that interrupts one call, such as Ctrl-C, leaves the synchronous client usable."""

from __future__ import annotations

import threading
from functools import partial
from itertools import count

import pytest

from dynamo_py import sync
from dynamo_py.client.backends import blocking_links
from dynamo_py.client.backends.in_threads import InterruptibleEvent, in_background
from dynamo_py.errors import NodeUnavailable
from dynamo_py.wire.client.values import Stored
from tests.helpers.interruptions import Interruption, is_interrupted

PLENTY_S = 20.0
STORED = Stored(b"", ["n1"], [], False, 1, 1)


@pytest.fixture
def node(cluster_elsewhere):
    """The only node of a cluster. It closes the connection on the first attempt of each put."""
    del cluster_elsewhere.nodes[1:]
    cluster_elsewhere.tell_ring()
    node = cluster_elsewhere.nodes[0]

    def script(put):
        if put.attempt == 0:
            node.links[-1].close(NodeUnavailable("cut by the test"))
        return STORED

    node.script = script
    return node


@pytest.mark.slow
def test_a_call_can_be_interrupted_anywhere_in_its_backoff(node):
    with sync.connect(node.address) as store:
        put = partial(store.bucket("b").put, "k", b"v", timeout=PLENTY_S)
        for point in count():
            if not is_interrupted(put, point, within="Event.wait", called_by="Call._step"):
                break
        assert point > 0


def test_the_next_call_reconnects_if_a_call_is_interrupted_while_it_reconnects(node, monkeypatch):
    def interrupt(work) -> None:
        monkeypatch.undo()
        raise Interruption

    with sync.connect(node.address) as store:
        put = partial(store.bucket("b").put, "k", b"v", timeout=PLENTY_S)
        monkeypatch.setattr(blocking_links, "in_background", interrupt)
        with pytest.raises(Interruption):
            put()
        assert put().acked == ("n1",)


def test_an_interruption_is_not_mistaken_for_a_lack_of_threads(monkeypatch):
    def start(thread) -> None:
        try:
            raise Interruption
        finally:
            threading.Lock().release()  # An interrupted `threading.Event.wait` can do this.

    monkeypatch.setattr(threading.Thread, "start", start)
    with pytest.raises(Interruption):
        in_background(print)


def test_a_lack_of_threads_is_not_mistaken_for_an_interruption(monkeypatch):
    def start(thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)
    try:
        raise Interruption
    except Interruption:
        assert in_background(print) is None


def test_an_event_wakes_all_threads_and_stays_set_until_it_is_cleared():
    event = InterruptibleEvent()
    threads = [in_background(partial(event.wait, 2 * PLENTY_S)) for _ in range(3)]
    assert not event.wait(0.01)
    event.set()
    event.set()
    for thread in threads:
        thread.join(PLENTY_S)
        assert not thread.is_alive()
    assert event.wait(PLENTY_S)
    event.clear()
    assert not event.wait(-1)
