"""Traces lead from a client over the coordinator to the replicas."""

from __future__ import annotations

import urllib.request
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased

import dynamo_py
from dynamo_py.errors import NodeUnavailable
from dynamo_py.opentelemetry import instrument, uninstrument
from dynamo_py.runtime.observability import tracing
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.serving.routes import Routes
from dynamo_py.testing import Simulation


@pytest.fixture
def recorded():
    """Records the traces of stores and nodes that the test opens."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrument(provider)
    yield exporter
    uninstrument()


@pytest.fixture
async def nodes(recorded, tmp_path):
    """Two nodes, of which each has a replica of every key."""
    options = {"partitions": 4, "replicas": 2, "listen": "127.0.0.1:0"}
    async with AsyncExitStack() as opened:

        async def open_node(name, **more):
            manager = dynamo_py.open_node(data_dir=tmp_path / name, **options, **more)
            return await opened.enter_async_context(manager)

        first = await open_node("n1", peer_listen="127.0.0.1:0", http_listen="127.0.0.1:0")
        second = await open_node("n2", seeds=[first.addresses["peer"]])
        while not (await first.store.admin.status()).converged:  # noqa: ASYNC110
            await trio.sleep(0.05)
        yield first, second


def ways(spans) -> set[tuple[str, ...]]:
    """The names of the spans from the root of a trace to each span."""
    by_id = {span.context.span_id: span for span in spans}

    def way(span) -> tuple[str, ...]:
        above = by_id.get(span.parent.span_id) if span.parent else None
        return (*(way(above) if above else ()), span.name)

    return {way(span) for span in spans}


def traces(spans) -> set[int]:
    """The ids of their traces."""
    return {span.context.trace_id for span in spans}


async def wait_for(recorded, name) -> set[tuple[str, ...]]:
    """The ways once a span of this name has ended: replicas answer later than the client."""
    with trio.fail_after(10):
        while name not in {span.name for span in recorded.get_finished_spans()}:  # noqa: ASYNC110
            await trio.sleep(0.01)
    return ways(recorded.get_finished_spans())


async def test_a_trace_leads_from_the_client_to_the_replicas(nodes, recorded):
    async with dynamo_py.connect(nodes[0].addresses["client"]) as store:
        carts = store.bucket("carts")
        await carts.put("alice", b"apples", w=2)
        put = ("put carts", "coordinate put")
        assert {put[:1], put, (*put, "replica put")} <= await wait_for(recorded, "replica put")
        recorded.clear()
        assert (await carts.get("alice", r=2)).one() == b"apples"
        get = ("get carts", "coordinate get")
        assert {get[:1], get, (*get, "replica get")} <= await wait_for(recorded, "replica get")
        (span,) = [each for each in recorded.get_finished_spans() if each.name == "get carts"]
        assert span.attributes["db.collection.name"] == "carts"
        while ("get carts", "replica get") not in ways(recorded.get_finished_spans()):
            await carts.get("alice")  # It compares copies once there is a link to both nodes.
        assert "alice" not in str([each.to_json() for each in recorded.get_finished_spans()])


async def test_a_trace_goes_on_over_http_and_none_begins_there(nodes, recorded):
    url = f"http://{nodes[0].addresses['http']}/buckets/carts/keys/alice"
    await nodes[0].store.bucket("carts").put("alice", b"apples")
    put = traces(recorded.get_finished_spans())  # Its replica may still add a span.
    header = {"traceparent": f"00-{7:032x}-{9:016x}-01"}
    for headers in ({}, header):
        request = urllib.request.Request(url, headers=headers)
        await trio.to_thread.run_sync(partial(urllib.request.urlopen, request, timeout=20))
    found = await wait_for(recorded, "GET /buckets/{bucket}/keys/{key}")
    assert ("GET /buckets/{bucket}/keys/{key}", "coordinate get") in found
    spans = recorded.get_finished_spans()
    assert traces(spans) - put == {7}
    (span,) = [each for each in spans if each.parent and each.parent.span_id == 9]
    assert span.attributes["http.response.status_code"] == 200


async def test_an_error_over_http_is_named_by_its_status(recorded):
    async def fail(request):
        raise error

    routes = Routes()
    routes.add("GET", "/", fail)
    route, _ = tracing.recorder().routes(routes).find("GET", ())
    request = HttpRequest("GET", (), headers={"traceparent": f"00-{7:032x}-{9:016x}-01"})
    errors = [NodeUnavailable("it is down"), ValueError("a bug"), HttpError(404, "not found")]
    for error in errors:
        with pytest.raises(type(error)):
            await route.handler(request)
    spans = recorded.get_finished_spans()
    assert [span.attributes.get("error.type") for span in spans] == ["503", "500", None]


async def test_a_failed_condition_is_no_error_in_a_trace(tmp_path, recorded):
    async with dynamo_py.open_node(data_dir=tmp_path, partitions=4) as node:
        seats = node.store.bucket("strong/seats")
        await seats.put("12A", b"ann")
        with pytest.raises(dynamo_py.ConditionFailed):
            await seats.put("12A", b"bob")
    spans = recorded.get_finished_spans()
    assert sum(span.name == "put strong/seats" for span in spans) == 2
    assert all(span.status.is_ok and "error.type" not in span.attributes for span in spans)


async def test_what_is_not_sampled_is_recorded_nowhere(nodes, recorded):
    recorded.clear()
    instrument(TracerProvider(sampler=ParentBased(ALWAYS_OFF)))
    async with dynamo_py.connect(nodes[0].addresses["client"]) as store:
        await store.bucket("carts").put("alice", b"apples", w=2)
    assert not recorded.get_finished_spans()


async def test_a_node_that_records_nothing_answers_requests_with_a_trace(tmp_path, recorded):
    uninstrument()
    async with dynamo_py.open_node(data_dir=tmp_path, partitions=4, listen="127.0.0.1:0") as node:
        instrument(TracerProvider())
        async with dynamo_py.connect(node.addresses["client"]) as store:
            await store.bucket("b").put("k", b"v")
            assert (await store.bucket("b").get("k")).one() == b"v"


def test_a_trace_has_each_step_of_a_commit_and_a_conflict_names_no_key(recorded):
    async def main(sim):
        bucket, keys = sim.store.bucket("strong/a"), [f"secret{n}" for n in range(8)]

        async def write_all(tx):
            if await tx.read(bucket, keys[1]) is None:
                async with sim.client("rival") as rival:
                    await rival.bucket("strong/a").put(keys[1], b"first")
            for key in keys:
                tx.write(bucket, key, b"v")

        for key in keys:
            await bucket.get(key)
        await sim.store.transaction(write_all)
        await trio.sleep(1)

    Simulation(seed=1, nodes=3, partitions=4).run(main)
    spans, commit = recorded.get_finished_spans(), ("commit strong/a", "coordinate commit")
    steps = {way[2].split()[0] for way in ways(spans) if way[:2] == commit and way[2:]}
    assert steps == {"hold", "abort", "drop", "decide", "apply"}
    assert (*commit, "hold strong/a", "coordinate hold") in ways(spans)
    names = [span.name for span in spans]
    assert names.count("apply strong/a") == 7
    assert names.count("coordinate apply") > 2, "steps on one node share their write id"
    commits = [span for span in spans if span.name == commit[0]]
    assert ["dynamo.conflict" in span.attributes for span in commits] == [True, False]
    assert [span.name for span in spans if not span.status.is_ok] == []
    assert "secret" not in str([span.to_json() for span in spans])
