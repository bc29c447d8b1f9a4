"""The description of the HTTP interface: complete, and no more than there is."""

from __future__ import annotations

import json
import re
from types import SimpleNamespace
from urllib.request import urlopen

import pytest

from dynamo_py.server.http.application import RESOURCES
from dynamo_py.server.http.openapi import document_of
from dynamo_py.server.http.serving.descriptions import HEADERS, PATH, QUERY
from dynamo_py.server.http.serving.routes import Routes
from dynamo_py.sync import open_node


@pytest.fixture(scope="module")
def document(tmp_path_factory):
    """The description that a node serves."""
    data_dir = tmp_path_factory.mktemp("node") / "n"
    with (
        open_node(data_dir=data_dir, partitions=4, http_listen="127.0.0.1:0") as node,
        urlopen(f"http://{node.addresses['http']}/openapi.json", timeout=20) as reply,
    ):
        return json.loads(reply.read())


def test_each_route_is_described(document):
    clock = SimpleNamespace(monotonic=None)
    routes = Routes()
    for kind in RESOURCES:
        routes.add_all(kind(SimpleNamespace(environment=SimpleNamespace(clock=clock)), None))
    described = document["paths"]
    assert len(described) > 40
    for path, method, _ in routes.all():
        assert described[path][method.lower()]["summary"]


def test_operations_have_names_of_their_own(document):
    names = [each["operationId"] for path in document["paths"].values() for each in path.values()]
    assert len(set(names)) == len(names)


def test_all_components_exist_and_are_used(document):
    referred = set(re.findall(r'"#/components/(\w+)/(\w+)"', json.dumps(document)))
    parts = document["components"]
    assert referred == {(kind, name) for kind in ("schemas", "responses") for name in parts[kind]}


def test_each_parameter_is_used(document):
    used = {
        (parameter["in"], parameter["name"])
        for path in document["paths"].values()
        for each in path.values()
        for parameter in each["parameters"]
    }
    known = {"path": PATH, "query": QUERY, "header": HEADERS}
    assert used == {(where, name) for where, names in known.items() for name in names}


def test_a_quorum_is_bounded_by_the_replicas_of_the_cluster():
    schema = document_of(Routes(), 5)["components"]["schemas"]["Quorum"]
    assert schema["anyOf"][0]["maximum"] == 5


def test_only_w_can_be_everywhere(document):
    schemas = document["components"]["schemas"]
    for name in ("r", "pr", "w", "dw", "pw"):
        for schema in (QUERY[name]["schema"], schemas["Properties"]["properties"][name]):
            choices = schemas[schema["$ref"].rpartition("/")[2]]["anyOf"]
            assert any("everywhere" in each.get("enum", ()) for each in choices) == (name == "w")


def test_responses_about_keys_describe_the_degraded_header(document):
    def has_header(path, method, status):
        response = document["paths"][path][method]["responses"][status]
        return "X-Dynamo-Degraded" in response.get("headers", {})

    key = "/buckets/{bucket}/keys/{key}"
    assert all(has_header(key, "get", status) for status in ("200", "300", "404"))
    assert has_header(key, "put", "204")
    assert has_header("/buckets/{bucket}/keys", "get", "200")
    assert not has_header("/ping", "get", "200")
    assert "ETag" in document["paths"][key]["get"]["responses"]["200"]["headers"]
