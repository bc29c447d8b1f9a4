"""Builders for parts of a node. They supply harmless stand-ins for collaborators that a test omits.

The stand-ins accept everything, so a test of a check must pass the real check.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.repair.anti_entropy.leaf_reader import LeafReader
from dynamo_py.background.throttle import Throttle
from dynamo_py.client.arguments import OPEN
from dynamo_py.client.backends.on_trio import TrioRuntime
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.connector import Connector
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.net.links.intake import Intake
from dynamo_py.net.links.link import LinkOwner
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.listener import HandshakeChecks, Listener
from dynamo_py.net.security.node_security import NodeSecurity
from dynamo_py.requests.cuts.gate import ReplyGate
from dynamo_py.runtime.loop.phases import PhaseQueues
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.observability.unexpected_errors import raise_again
from dynamo_py.server.access.authentication import Authentication
from dynamo_py.server.clients.activity import ActivityMeter
from dynamo_py.server.clients.recent_problems import RecentProblems
from dynamo_py.server.peers.replica_requests import ReplicaRequests
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.prefetch import Prefetcher
from dynamo_py.storage.replica.replica import DerivedState, Replica

NO_ERASER: Any = SimpleNamespace(
    may_erase=lambda *_: False,
    has_due_entries=lambda _: False,
    occupied=lambda count: {*range(count)},
)
"""An eraser that makes `Cleanup` read all records."""


def ignore(*event: object) -> None:
    """Do nothing."""


def idle_phases() -> PhaseQueues:
    """Return phases that no event loop drives, so that callers do their work in tasks."""
    return PhaseQueues(lambda: 0.0, raise_again)


def is_removal(change: RowChange) -> bool:
    return change.value is None or change.space is Space.META


def build_context(**given: Any) -> BackgroundContext:
    """Return a context with its own throttle. Using another omitted collaborator fails."""
    stand_ins = {"replica": None, "peers": None, "view": None, "clock": None}
    idle = {"throttle": Throttle(), "intake": Intake(), "slowdown": lambda: 1}
    return BackgroundContext(**stand_ins | idle | given)


def _take(given: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Remove the arguments with these names from ``given``, and return them."""
    return {name: given.pop(name) for name in names if name in given}


def build_links(environment: Any, **given: Any) -> Links:
    """Return links. ``given`` may include the fields of their `LinkOwner`."""
    owner = LinkOwner(environment.clock.monotonic, **_take(given, LinkOwner._fields))
    stand_ins = {
        "on_made": ignore,
        "on_lost": ignore,
        "on_refused": ignore,
        "node_at": ignore,
        "on_welcome": ignore,
        "has_node_certificate": lambda connection: True,
    }
    return Links(environment, owner, **stand_ins | given)


def build_listener(listening: Any, **given: Any) -> Listener:
    """Return a listener. ``given`` may include the fields of its owner and of its checks."""
    owner = LinkOwner(**_take(given, LinkOwner._fields))
    stand_ins = {
        "check_connection": ignore,
        "on_hello": ignore,
        "is_removed": lambda node: False,
        "log_in": None,
    }
    checks = HandshakeChecks(**stand_ins | _take(given, stand_ins))
    return Listener(listening, owner, checks, **given)


def build_replica(*args: Any, **given: Any) -> Replica:
    stand_ins = {
        "on_changes": ignore,
        "on_run": ignore,
        "is_indexed": lambda key: True,  # No runs, so `on_changes` gets all changes.
        "derive": lambda changes: (),
    }
    derived = DerivedState(**stand_ins | _take(given, stand_ins))
    return Replica(*args, derived=derived, **{"before_fields": ignore} | given)


def build_committer(*args: Any, **given: Any) -> Committer:
    stand_ins = {
        "sync_file": None,
        "reads": None,
        "on_failure": ignore,
        "is_delete": is_removal,
        "phases": idle_phases,
    }
    return Committer(*args, **stand_ins | given)


def build_activity_meter(*args: Any, **given: Any) -> ActivityMeter:
    stand_ins = {"name_of": bytes.hex, "conflicts": {}, "largest_groups": lambda count: []}
    return ActivityMeter(*args, problems=RecentProblems(args[0]), **stand_ins | given)


def idle_prefetcher() -> Prefetcher:
    """Return a prefetcher for which no call ever waits."""
    return build_committer(MemoryEngine(), None).prefetch


def build_gate() -> ReplyGate:
    """Return a gate that no cut closes."""
    return ReplyGate(
        Timers(float), float, on_abandoned=lambda cut, reason: None, on_unexpected=raise_again
    )


def build_replica_requests(*args: Any, **given: Any) -> ReplicaRequests:
    """Return the handlers. ``tombstones``, ``transfers`` and ``logs`` are included if given."""
    included = _take(given, ("tombstones", "transfers", "logs")).values()
    stand_ins = {"exchanges": None, "ballots": None, "index": None, "snapshots": None}
    requests = ReplicaRequests(*args, has_transactions=lambda: False, **stand_ins | given)
    requests.include(*(part.handlers for part in included if part is not None))
    return requests


def build_authentication(*args: Any, **given: Any) -> Authentication:
    stand_ins = {
        "own_token": "",
        "on_failure": ignore,
        "on_login": ignore,
        "why_refused": lambda certificate: "",
    }
    return Authentication(*args, **stand_ins | given)


def build_ports(*args: Any, **given: Any) -> Ports:
    stand_ins = {"is_certified": lambda host: True}
    return Ports(*args, **stand_ins | given)


def build_leaf_reader(*args: Any, **given: Any) -> LeafReader:
    stand_ins = {"on_unexpected": raise_again}
    return LeafReader(*args, **stand_ins | given)


def build_node_security(*args: Any, **given: Any) -> NodeSecurity:
    stand_ins = {"hosts": tuple}
    return NodeSecurity(*args, **stand_ins | given)


def build_trio_requests(
    environment: Any, addresses: tuple[str, ...], *, cluster: str | None, stats: Any = None
) -> StoreClient[TrioRuntime]:
    return StoreClient(TrioRuntime(environment, stats), Connector(addresses, OPEN, cluster=cluster))
