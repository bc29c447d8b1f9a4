"""A call that may have changed anything never reports the outcome ``not_applied``."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest
import trio
from msgspec.structs import replace

from dyn_cli.framework import connection
from dyn_cli.framework.options import Settings
from dyn_cli.main import run as run_command
from dynamo_py import DynamoError, Overloaded, PermissionDenied, WrongState, open_node, sync
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.embedded.requests import EmbeddedRequests
from dynamo_py.requests.coordinator.get import GetCoordinator
from dynamo_py.server.admin import fencing_requests, region_requests
from dynamo_py.server.admin.draining import Draining
from dynamo_py.server.clients.tasks import ClientTasks
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.buckets import GetBuckets
from dynamo_py.wire.client.members import Drained
from dynamo_py.wire.client.values import Scan
from dynamo_py.wire.messages import DECLARED, RETIRED, Done, Request, node_request, only_if, request
from dynamo_py.wire.rights import ANY_USER

CHANGES = {
    "set_bucket": lambda admin: admin.set_bucket("b", ttl=60, timeout=1),
    "set_replicas": lambda admin: admin.set_replicas(1, timeout=1),
    "raise_fencing_tokens": lambda admin: admin.raise_fencing_tokens(2**40, timeout=1),
    "set_config": lambda admin: admin.set_config("n1", {"forget_after_s": 77}, timeout=1),
    "drain": lambda admin: admin.drain("n1", timeout=1),
    "add_region": lambda admin: admin.add_region("us", timeout=1),
    "set_home": lambda admin: admin.set_home("main", timeout=1),
    "remove_region": lambda admin: admin.remove_region("us", force=True, timeout=1),
    "leave": lambda admin: admin.leave("n1", timeout=1),
    "commit": lambda admin: admin.commit(timeout=1),
    "clear": lambda admin: admin.clear(timeout=1),
    "add_user": lambda admin: admin.add_user("ann", timeout=1),
    "grant": lambda admin: admin.grant("ann", "read", everything=True, timeout=1),
}
READS = {
    "dry_run": lambda admin: admin.set_replicas(1, dry_run=True, timeout=1),
    "status": lambda admin: admin.status(timeout=1),
    "config": lambda admin: admin.config("n1", timeout=1),
    "fencing_token_bound": lambda admin: admin.fencing_token_bound(timeout=1),
    "bucket_sizes": lambda admin: admin.bucket_sizes(timeout=1),
    # A drop starts by reading the bucket's properties.
    "drop_bucket": lambda admin: admin.drop_bucket("b", timeout=1),
}


async def error_of(call):
    with pytest.raises(DynamoError) as caught:
        await call
    return caught.value


def test_after_a_lost_reply_every_change_is_unknown_and_every_read_is_not_applied():
    async def main(sim):
        found = {}
        for name, call in (CHANGES | READS).items():
            async with sim.client(name) as store:
                sim.network.block((host.machine, name) for host in sim.hosts)
                found[name] = (await error_of(call(store.admin))).outcome
        return found

    found = Simulation(nodes=1, partitions=4).run(main)
    assert found == dict.fromkeys(CHANGES, "unknown") | dict.fromkeys(READS, "not_applied")


def test_each_client_reports_a_change_without_a_reply_as_unknown(run, cluster_elsewhere):
    async def main(store):
        cluster_elsewhere.answer_all(lambda message: None)
        with pytest.raises(DynamoError) as caught:
            await store.admin.remove_region("us", force=True, timeout=0.05)
        assert caught.value.outcome == "unknown"

    run(main, *cluster_elsewhere.addresses)


def test_a_forwarded_change_whose_reply_is_lost_is_unknown():
    async def main(sim):
        await sim.wait_converged()
        sim.network.block([("n2", "n1"), ("n2", "laptop"), ("laptop", "n2")])
        async with sim.client("laptop") as store:
            call = store.admin.set_config("n2", {"forget_after_s": 77}, timeout=1)
            assert (await error_of(call)).outcome == "unknown"
        assert sim.nodes[2].config.forget_after_s == 77

    Simulation(nodes=2, replicas=2, partitions=4).run(main)


def test_an_embedded_read_whose_reply_is_lost_is_not_applied():
    async def main(sim):
        store = Store(EmbeddedRequests(sim.nodes[1]))
        sim.split([1], [2])
        for call in (
            store.admin.config("n2", timeout=0.1),
            store.bucket("b").get("k", node="n2", timeout=0.1),
        ):
            assert (await error_of(call)).outcome == "not_applied"
        call = store.admin.set_config("n2", {"forget_after_s": 77}, timeout=0.1)
        assert (await error_of(call)).outcome == "unknown"

    Simulation(nodes=2, replicas=2, partitions=4).run(main)


def test_a_bulk_call_is_not_applied_only_if_it_has_written_no_key():
    async def main(sim):
        bucket = sim.store.bucket("b")
        assert (await error_of(bucket.overwrite_many({"": b"v"}))).outcome == "not_applied"
        for call in (bucket.overwrite_many({"k": b"v", "": b"v"}), bucket.delete_many(["k", ""])):
            error = await error_of(call)
            assert (error.outcome, error.errors[""].outcome) == ("unknown", "not_applied")

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["overwrite_many", "delete_many"])
def test_a_bulk_call_is_unknown_if_its_store_is_closed_meanwhile(node, monkeypatch, call):
    values, write = {f"k{number}": b"v" for number in range(200)}, Bucket._write

    async def close_and_write(self, key, *arguments, **options):
        if key == "k150":
            store.close()
        return await write(self, key, *arguments, **options)

    monkeypatch.setattr(Bucket, "_write", close_and_write)
    with sync.connect(node.addresses["client"]) as store:
        bucket = store.bucket(f"strong/{call}")
        for outcome in ("unknown", "not_applied"):
            with pytest.raises(WrongState, match="closed") as caught:
                getattr(bucket, call)(values)
            assert caught.value.outcome == outcome


@pytest.mark.slow
def test_a_bulk_call_is_unknown_if_a_key_is_rejected_while_its_store_is_closed(node):
    class Values(dict):
        def __getitem__(self, key):
            if key != "k150":
                return b"v"
            store.close()
            return object()

    with sync.connect(node.addresses["client"]) as store:
        values = Values.fromkeys(f"k{number}" for number in range(200))
        with pytest.raises(DynamoError) as caught:
            store.bucket("strong/rejected").overwrite_many(values)
    assert node.store.bucket("strong/rejected").count() > 0
    assert caught.value.outcome == "unknown"


def refuse(*arguments):
    raise WrongState("refused")


def test_a_drop_is_not_applied_only_if_it_has_deleted_nothing(monkeypatch):
    carry_out, denied, refused = ClientTasks._carry_out, {0, 1, 2, 3}, []

    async def deny(self, message, job):
        if isinstance(message, Scan) and message.partition in denied:
            await trio.sleep(message.partition / 100)
            raise PermissionDenied("denied")
        if isinstance(message, Scan):
            message = replace(message, further=0)
            if not denied and message.deletes:  # Fail the step after the last delete.
                refused.append(GetBuckets)
        if type(message) in refused:
            raise PermissionDenied("denied")
        return await carry_out(self, message, job)

    async def main(sim):
        await sim.store.bucket("b").overwrite_many({f"k{n}": b"v" for n in range(20)})
        assert (await error_of(sim.store.admin.drop_bucket("b"))).outcome == "not_applied"
        denied.difference_update({0, 1, 2})
        assert (await error_of(sim.store.admin.drop_bucket("b"))).outcome == "unknown"
        denied.clear()
        assert 0 < await sim.store.bucket("b").count() < 20
        assert (await error_of(sim.store.admin.drop_bucket("b"))).outcome == "unknown"
        assert await sim.store.bucket("b").count() == 0

    monkeypatch.setattr(ClientTasks, "_carry_out", deny)
    Simulation(nodes=1, partitions=4).run(main)


async def test_an_embedded_drain_that_fails_while_it_waits_is_unknown(monkeypatch, tmp_path):
    async def drain(self, *, is_forced):
        monkeypatch.setattr(Draining, "drain", lambda self, is_forced: refuse())
        return Drained(False, 1, [])

    monkeypatch.setattr(Draining, "drain", drain)
    async with open_node(data_dir=tmp_path / "n", name="n1", partitions=4) as node:
        assert (await error_of(node.store.admin.drain("n1"))).outcome == "unknown"
        assert (await error_of(node.store.admin.drain("n1"))).outcome == "not_applied"


def test_tokens_that_were_raised_in_some_partitions_are_unknown(monkeypatch):
    def home(view, partition):
        return view.region if partition < 2 else refuse()

    async def main(sim):
        sim.nodes[1].in_sync_replicas.distrust([2])  # It is then asked separately.
        assert (await error_of(sim.store.admin.fencing_token_bound())).outcome == "not_applied"
        assert (await error_of(sim.store.admin.raise_fencing_tokens(2**40))).outcome == "unknown"
        assert sim.nodes[1].proposals.promised(0).ballot

    monkeypatch.setattr(fencing_requests, "PARTITIONS_IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(fencing_requests, "_reachable_home", home)
    Simulation(nodes=1, partitions=4).run(main)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    ports = {"listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0"}
    with sync.open_node(data_dir=tmp_path_factory.mktemp("n") / "n", partitions=4, **ports) as node:
        yield node


@pytest.mark.parametrize(
    ("command", "outcome"), [("region home main", "unknown"), ("region list", "not_applied")]
)
def test_a_command_that_fails_after_its_change_is_unknown(
    node, monkeypatch, capsys, command, outcome
):
    monkeypatch.setattr(region_requests, "list_regions", refuse)
    assert run_command(["--json", "--node", node.addresses["client"], *command.split()])
    assert json.loads(capsys.readouterr().out)["error"]["outcome"] == outcome


@pytest.mark.slow
@pytest.mark.parametrize("with_store", [connection.with_store, connection.with_store_in_trio])
@pytest.mark.parametrize("outcome", ["not_applied", "unknown"])
def test_a_command_that_times_out_is_unknown_only_after_a_change(node, with_store, outcome):
    async def work(store):
        if outcome == "unknown":
            await store.bucket("timeouts").overwrite_many({"a": b"v", "b": b"v"})
        while True:
            await store.low_level.requests.pause(60)

    with pytest.raises(DynamoError, match="not done within") as caught:
        with_store(Settings((node.addresses["client"],), False, None), work, timeout_s=0.5)
    assert caught.value.outcome == outcome


def test_an_http_write_whose_value_cannot_be_read_back_is_unknown(node, monkeypatch):
    def shed(self, view, gets, answer, *, wait_s):
        answer([get.number for get in gets], [Overloaded("busy")] * len(gets))

    monkeypatch.setattr(GetCoordinator, "begin", shed)
    with closing(HTTPConnection(node.addresses["http"], timeout=20)) as connection:
        for method, outcome in (("GET", "not_applied"), ("PUT", "unknown")):
            headers = {"Content-Type": "text/plain"}
            connection.request(method, "/buckets/b/keys/k?returnbody=true", b"v", headers)
            response = connection.getresponse()
            assert b"busy" in response.read()
            assert response.headers["X-Dynamo-Outcome"] == outcome


def test_a_request_cannot_be_declared_without_saying_whether_it_changes_state():
    class Purge(Request[Done], frozen=True):
        pass

    unused = max(set(range(255)) - {*RETIRED, *(each.number for each in DECLARED.values())})
    with pytest.raises(TypeError, match="changes_state"):
        request(unused, needs=ANY_USER)
    with pytest.raises(TypeError, match="changes_state"):
        node_request(unused)
    with pytest.raises(TypeError, match="Purge has no force"):
        node_request(unused, changes_state=only_if("force"))(Purge)


def test_a_request_that_needs_more_than_the_right_to_read_changes_state():
    reads = {
        kind.__name__
        for kind, declared in DECLARED.items()
        if declared.needs and declared.needs.right in ("write", "admin")
        if not declared.changes_state
    }
    assert reads == {"CheckDrain", "GetAccess", "GetConfig"}
