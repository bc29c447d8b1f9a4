"""`open_node`: runs a node inside the caller's process, with the same API as a cluster."""

from __future__ import annotations

from dynamo_py.runtime.application.green_threads import check_trio_imports
from dynamo_py.runtime.large_imports import postponing_collections

check_trio_imports()

with postponing_collections():
    from dynamo_py.embedded.node import EmbeddedNode, open_node
    from dynamo_py.embedded.requests import EmbeddedRequests

__all__ = ["EmbeddedNode", "EmbeddedRequests", "open_node"]
