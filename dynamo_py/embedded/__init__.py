"""`open_node`: runs a node inside the caller's process, with the same API as a cluster.

node, settings, running  start here: `open_node` for trio, its settings and its storage
requests, connectors     how a client reaches the node
thread, memory           a node in its own thread; a node without a disk
dropping, self_waits     stop dropped stores; reject calls that would wait for their own thread
inline/, sharing/        gets in the caller's thread; one directory for several processes
"""

from __future__ import annotations

from dynamo_py.runtime.application.green_threads import check_trio_imports
from dynamo_py.runtime.large_imports import postponing_collections

check_trio_imports()

with postponing_collections():
    from dynamo_py.embedded.node import EmbeddedNode, open_node
    from dynamo_py.embedded.requests import EmbeddedRequests

__all__ = ["EmbeddedNode", "EmbeddedRequests", "open_node"]
