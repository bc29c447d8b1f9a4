"""Assembles a node's HTTP server from all its routes."""

from __future__ import annotations

from dynamo_py.net.security.machine_names import machine_names
from dynamo_py.runtime.observability.tracing import recorder
from dynamo_py.server.http.changes import ChangeRoutes
from dynamo_py.server.http.console.browsing import Browser
from dynamo_py.server.http.console.buckets import BucketPage
from dynamo_py.server.http.console.cluster import ClusterPage
from dynamo_py.server.http.console.files import StaticFiles
from dynamo_py.server.http.console.members import Members
from dynamo_py.server.http.console.objects import ObjectPage
from dynamo_py.server.http.console.requests import RequestsPage
from dynamo_py.server.http.expiry import ExpiryRoutes
from dynamo_py.server.http.health import Health
from dynamo_py.server.http.openapi import OpenApi
from dynamo_py.server.http.riak.bucket_types import BucketTypes
from dynamo_py.server.http.riak.counters import CounterRoutes
from dynamo_py.server.http.riak.data_types import DataTypeRoutes
from dynamo_py.server.http.riak.indexes import Indexes
from dynamo_py.server.http.riak.lists import Lists
from dynamo_py.server.http.riak.objects import Objects
from dynamo_py.server.http.riak.properties import Properties
from dynamo_py.server.http.root import Root
from dynamo_py.server.http.serving.guard import Guard, accepts_remote_writes
from dynamo_py.server.http.serving.logins import Logins
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.resource import Resource
from dynamo_py.server.http.serving.routes import Routes
from dynamo_py.server.http.serving.server import HttpServer
from dynamo_py.server.http.transactions.routes import TransactionRoutes

RESOURCES: tuple[type[Resource], ...] = (
    *(Root, Health, OpenApi, ExpiryRoutes, ChangeRoutes, TransactionRoutes),
    *(Objects, Lists, Indexes, Properties, BucketTypes, DataTypeRoutes, CounterRoutes),
    *(StaticFiles, ClusterPage, RequestsPage, Browser, BucketPage, ObjectPage, Members),
)
"""All classes that declare routes. See `dynamo_py.server.http.serving.resource`."""


def server_of(node: NodeApi) -> HttpServer:
    """Create the HTTP server for ``node``, with all routes registered."""
    routes = Routes()
    environment = node.environment

    def is_required() -> bool:
        return node.config.security.mode_in_force == "required"

    own_machine_names = machine_names()
    guard = Guard(
        is_writable=lambda: accepts_remote_writes(node.config),
        is_read_only=lambda: node.config.http.read_only,
        names=lambda: own_machine_names | _names_of(node),
    )
    logins = None
    if node.access_control is not None:
        logins = Logins(
            node.access_control,
            is_required=is_required,
            is_health_open=lambda: node.config.http.open_health,
        )
    server = HttpServer(
        # If tracing is on, this wraps the routes so that each request is traced.
        recorder().routes(routes),
        clock=environment.clock,
        phases=environment.phases,
        offload=environment.offload,
        check=guard.check,
        logins=logins,
        upload_quota=lambda: node.requests.upload_quota if node.has_cluster else None,
        # A random prefix keeps the generated request ids unique across nodes and restarts.
        process=f"{environment.random.getrandbits(48):012x}",
    )
    server.on_shed.subscribe(lambda: node.requests.record_shed_over_http())
    for kind in RESOURCES:
        routes.add_all(kind(node, server))
    return server


def _names_of(node: NodeApi) -> set[str]:
    """Return the node's own host names, from its settings and from the addresses under which the
    cluster knows it."""
    config = node.config
    addresses = [config.listen, config.peer_listen, config.http_listen]
    addresses += [config.advertise, config.peer_advertise, config.http_advertise]
    if node.has_cluster and (member := node.view.nodes.get(node.view.me)) is not None:
        addresses += [member.client_address, member.peer_address, member.http_address]
    hosts = [(address or "").rpartition(":")[0] for address in addresses]
    return {name.lower().removesuffix(".") for name in (*config.http.names, *hosts)}
