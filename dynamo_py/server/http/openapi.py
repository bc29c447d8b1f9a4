"""Serves ``/openapi.json``, an OpenAPI 3.1 document generated from the route declarations."""

from __future__ import annotations

import re
from types import GenericAlias
from typing import Any, get_type_hints

import msgspec

from dynamo_py.server.http.protocol.exchange import HttpRequest, HttpResponse, json_response
from dynamo_py.server.http.serving.descriptions import (
    DEGRADED,
    DOCUMENT,
    ERRORS,
    HEADERS,
    PATH,
    QUERY,
    SCHEMAS,
    TAGS,
    as_json,
    schema_named,
)
from dynamo_py.server.http.serving.resource import Resource, RouteDeclaration, route
from dynamo_py.server.http.serving.routes import Routes
from dynamo_py.server.http.serving.sub_path import public_path
from dynamo_py.wire.client.cluster import JobFigures, LostMajority, NodeStatus, Status
from dynamo_py.wire.levels import RELEASES


class OpenApi(Resource):
    """The route that serves the OpenAPI description of the node's HTTP API."""

    tag = "node"

    @route("GET", "/openapi.json", {200: DOCUMENT | {"description": "An OpenAPI 3.1 document."}})
    async def get_description(self, request: HttpRequest) -> HttpResponse:
        """Get this OpenAPI document."""
        # A node that has no cluster yet assumes the default N.
        replicas = self.node.view.ring.replicas if self.node.has_cluster else 3
        # Tools append each route's path to this URL, so a sub-path must not end in a slash.
        url = public_path(request, "") or "/"
        return json_response(document_of(self.server.routes, replicas, url))


def document_of(routes: Routes, replicas: int, url: str = "/") -> dict[str, Any]:
    """Return the OpenAPI document for ``routes``, which clients reach below ``url``.

    ``replicas`` is the cluster's N, which is the largest quorum that the document allows.
    """
    paths: dict[str, dict[str, Any]] = {}
    types = [_status_type()]
    for path, method, handler in routes.all():
        declaration = getattr(handler, "declaration", None)
        if declaration is not None:
            paths.setdefault(path, {})[method.lower()] = _operation_of(path, method, handler)
            if isinstance(declaration.body, type):
                types.append(declaration.body)
    _, schemas = msgspec.json.schema_components(types, ref_template="#/components/schemas/{name}")
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "dynamo-py",
            "version": RELEASES[-1],
            "summary": "A leaderless key-value store with an HTTP API compatible with Riak KV.",
            "license": {"name": "Apache 2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": url}],
        "tags": [{"name": name, "description": text} for name, text in TAGS.items()],
        "paths": paths,
        "components": {
            "schemas": {**schemas, **SCHEMAS, "Quorum": _quorum(replicas)},
            "responses": ERRORS,
            "securitySchemes": {
                "password": {"type": "http", "scheme": "basic"},
                "token": {"type": "http", "scheme": "bearer"},
            },
        },
        # The empty entry means that a request may also have no credential.
        "security": [{}, {"password": []}, {"token": []}],
    }


def _operation_of(path: str, method: str, handler: Any) -> dict[str, Any]:
    """Return the OpenAPI operation object for one path and HTTP method.

    The operation id is derived from the handler's name. One handler may serve several paths and
    methods, so the ids for its additional paths and methods are altered to keep them unique.
    """
    declaration: RouteDeclaration = handler.declaration
    name = handler.__name__
    summary = handler.__doc__.partition("\n")[0].removesuffix(".")
    if method != declaration.methods[0]:  # For example, `store_object` becomes `post_object`.
        name = f"{method.lower()}_{name.partition('_')[2]}"
    # An additional path is either Riak's old form `/riak/…`, or the form with a bucket type.
    is_additional_path = path != declaration.paths[0]
    is_legacy = is_additional_path and path.startswith("/riak")
    if is_additional_path:
        name += "_at_riak" if is_legacy else "_in_type"
    parameters = [_parameter("path", each, PATH[each]) for each in re.findall(r"{(\w+)}", path)]
    parameters += [_parameter("query", each, QUERY[each]) for each in declaration.query.split()]
    parameters += [
        _parameter("header", each, HEADERS[each]) for each in declaration.headers.split()
    ]
    answers = {str(status): answer for status, answer in declaration.answers.items()}
    if handler.__self__.tag in ("objects", "data types", "lists"):
        for status, answer in answers.items():
            answers[status] = answer | {"headers": answer.get("headers", {}) | DEGRADED}
    described: dict[str, Any] = {
        "operationId": name,
        "summary": summary,
        "tags": [handler.__self__.tag],
        "parameters": parameters,
        "responses": {
            **answers,
            "4XX": {"$ref": "#/components/responses/Refused"},
            "5XX": {"$ref": "#/components/responses/Failed"},
        },
    }
    body = declaration.body
    if body is not None:
        content = as_json(schema_named(body.__name__)) if isinstance(body, type) else body
        described["requestBody"] = {"required": True, "content": content}
    if is_legacy:
        described["deprecated"] = True
    return described


def _status_type() -> type:
    """Return the type of the JSON document that ``GET /status`` returns."""
    node = _with_named_fields(NodeStatus, jobs=GenericAlias(list, _struct_of(JobFigures)))
    return _with_named_fields(
        Status,
        nodes=GenericAlias(list, node),
        lost_majorities=GenericAlias(list, _struct_of(LostMajority)),
    )


def _struct_of(named_tuple: type) -> type:
    """Return a variant of a named tuple that is encoded as a JSON object instead of an array."""
    fields = get_type_hints(named_tuple, include_extras=True)
    return msgspec.defstruct(named_tuple.__name__, list(fields.items()))


def _with_named_fields(kind: type, **replaced: Any) -> type:
    """Return a variant of a message type that is encoded as a JSON object with named fields.

    ``replaced`` overrides the types of individual fields.
    """
    fields = [
        (each.name, replaced.get(each.name, each.type)) for each in msgspec.structs.fields(kind)
    ]
    return msgspec.defstruct(kind.__name__, fields)


def _parameter(where: str, name: str, described: dict[str, Any]) -> dict[str, Any]:
    return {"name": name, "in": where, "required": where == "path", **described}


def _quorum(replicas: int) -> dict[str, Any]:
    return {
        "description": "A number of replicas. `quorum` means a majority.",
        "anyOf": [
            {"type": "integer", "minimum": 0, "maximum": replicas},
            {"type": "string", "enum": ["one", "quorum", "all", "default"]},
        ],
        "examples": ["quorum"],
    }
