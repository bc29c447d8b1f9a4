"""Imports the modules that only some nodes need, before such a node starts.

A node without ports starts faster without them. But a late import is unsafe: a fork during an
import can deadlock the child, a process that has dropped its privileges may be unable to read the
files, and the files may belong to another release by then.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module

from dynamo_py.config import NodeConfig
from dynamo_py.runtime.loop.uring import import_uring
from dynamo_py.storage.directory import IN_MEMORY


def import_regions() -> None:
    """Import the services for regions.

    A node without a peer port needs them only if its directory has other members or has had other
    regions. It finds that out while it starts.
    """
    import_module("dynamo_py.background.regions.service")
    import_module("dynamo_py.background.regions.home.service")


def import_for_node(config: NodeConfig) -> None:
    """Import the modules for regions and TLS, if a node with these settings may use them."""
    if config.peer_listen is not None:
        import_regions()
    if config.security.directory:
        import_module("dynamo_py.net.security.node_keys")
        import_module("dynamo_py.net.security.secure_transport")


def import_for_embedded_node(config: NodeConfig) -> None:
    """Like `import_for_node`, and also import the modules that a server node loads by itself.

    Call this while a store is opened, so that neither its node nor a takeover has to import.
    """
    import_for_node(config)
    if config.data_dir != IN_MEMORY:
        import_uring()
    if config.listen or config.peer_listen or config.http_listen:
        import_module("encodings.idna")  # The socket module loads it for the first address.
    if config.http_listen is not None:
        import_module("dynamo_py.server.http.application")
        with suppress(ImportError):  # The node can run without `/metrics`.
            import_module("dynamo_py.server.http.metrics")
