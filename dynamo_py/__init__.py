"""A Dynamo-style key-value store: leaderless, always writable, self-healing.

    async with dynamo_py.open_store("dynamo://127.0.0.1:7700") as store:
        carts = store.bucket("carts")
        done = await carts.put("alice", b"apples")

`connect` connects to a cluster, and `open_node` runs a node inside your process. `open_store` does
either, depending on a URL. All three provide a `Store`. The functions in this module are for trio.
Use `dynamo_py.sync` in synchronous programs, and `dynamo_py.aio` with asyncio.

PYTEST_DONT_REWRITE: see `pytest_dynamo_py`.
"""

# Read ARCHITECTURE.md, and then `client`. Beside the packages, `opening` has `open_store`, `config`
# the settings, `errors` the exceptions and their outcomes, `resolve` the resolvers, `value_types`
# the type variables, and `opentelemetry` the tracing. `own_packages` imports `ring` and `gossip`.

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from dynamo_py import supported as _supported  # noqa: F401  # First: it refuses other systems.
from dynamo_py.errors import (
    ConditionFailed,
    CursorExpired,
    Damaged,
    DeadlineExceeded,
    DiskFull,
    DynamoError,
    InvalidRequest,
    Locked,
    LockLost,
    NodeUnavailable,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    QuorumNotMet,
    SiblingsFound,
    SnapshotLost,
    SomeFailed,
    StorageError,
    SyncFailed,
    TooManySiblings,
    UnreadableValue,
    WriteExpired,
    WrongState,
)

if TYPE_CHECKING:
    from dynamo_py import carts, resolve
    from dynamo_py.client.bucket import Bucket, Store
    from dynamo_py.client.changes.changes import Change
    from dynamo_py.client.connecting import connect
    from dynamo_py.client.parts.part import BucketPart
    from dynamo_py.client.properties import BucketProperties
    from dynamo_py.client.results import Context, Fetched, Hinted, Sibling, Stored, Updated
    from dynamo_py.client.snapshots.views import Snapshot, SnapshotBucket
    from dynamo_py.client.transactions import Transaction
    from dynamo_py.client.values.codecs import ValueCodec
    from dynamo_py.client.values.markers import DELETE, NEVER, UNCHANGED, Deletion, Never, Unchanged
    from dynamo_py.config import NodeConfig
    from dynamo_py.embedded import EmbeddedNode, open_node
    from dynamo_py.opening import open_store
    from dynamo_py.wire.client.members import ReplicasPlan
    from dynamo_py.wire.client.regions import Region

__version__ = "0.7.0"

_MODULES = {
    "DELETE": "client.values.markers",
    "Deletion": "client.values.markers",
    "NEVER": "client.values.markers",
    "Never": "client.values.markers",
    "UNCHANGED": "client.values.markers",
    "Unchanged": "client.values.markers",
    "ValueCodec": "client.values.codecs",
    "Bucket": "client.bucket",
    "Store": "client.bucket",
    "Transaction": "client.transactions",
    "Snapshot": "client.snapshots.views",
    "SnapshotBucket": "client.snapshots.views",
    "Change": "client.changes.changes",
    "BucketPart": "client.parts.part",
    "connect": "client.connecting",
    "BucketProperties": "client.properties",
    "Context": "client.results",
    "Fetched": "client.results",
    "Hinted": "client.results",
    "Sibling": "client.results",
    "Stored": "client.results",
    "Updated": "client.results",
    "Region": "wire.client.regions",
    "ReplicasPlan": "wire.client.members",
    "NodeConfig": "config",
    "EmbeddedNode": "embedded",
    "open_node": "embedded",
    "open_store": "opening",
}


def __getattr__(name: str) -> object:
    """Import a name or submodule on first use, because few are needed and trio loads slowly."""
    module = f"{__name__}.{_MODULES.get(name, name)}"
    try:
        found = import_module(module)
    except ModuleNotFoundError as error:
        # The module exists, but something that it imports is missing.
        if error.name != module:
            raise
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}") from None
    value = globals()[name] = getattr(found, name) if name in _MODULES else found
    return value


__all__ = [
    "DELETE",
    "NEVER",
    "UNCHANGED",
    "Bucket",
    "BucketPart",
    "BucketProperties",
    "Change",
    "ConditionFailed",
    "Context",
    "CursorExpired",
    "Damaged",
    "DeadlineExceeded",
    "Deletion",
    "DiskFull",
    "DynamoError",
    "EmbeddedNode",
    "Fetched",
    "Hinted",
    "InvalidRequest",
    "LockLost",
    "Locked",
    "Never",
    "NodeConfig",
    "NodeUnavailable",
    "Overloaded",
    "PermissionDenied",
    "ProtocolError",
    "QuorumNotMet",
    "Region",
    "ReplicasPlan",
    "Sibling",
    "SiblingsFound",
    "Snapshot",
    "SnapshotBucket",
    "SnapshotLost",
    "SomeFailed",
    "StorageError",
    "Store",
    "Stored",
    "SyncFailed",
    "TooManySiblings",
    "Transaction",
    "Unchanged",
    "UnreadableValue",
    "Updated",
    "ValueCodec",
    "WriteExpired",
    "WrongState",
    "carts",
    "connect",
    "open_node",
    "open_store",
    "resolve",
]
