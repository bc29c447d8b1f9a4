"""The state file of a dev cluster, ``cluster.json``.

The file lists the nodes and the process that was last started for each. It does not record whether
those processes are still running. It is replaced atomically, so a crash leaves either the old or
the new version.

Nodes are numbered consecutively from 1, and a node's addresses never change.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from dyn_cli.framework.failures import Refused
from dynamo_py.net.security.private_files import write_private
from dynamo_py.storage.durable_files import SYSTEM_FILES

FORMAT = 1
STATE_FILE = "cluster.json"
IDENTITY_FILE = "node.json"
LOCK_FILE = "cluster.lock"
CLUSTER_NAME = "dev"
PORTS_PER_NODE = 3
PORT_STEP = 10


class ProcessEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A process. Its start time, ``started``, distinguishes it from a later one with the same
    pid."""

    pid: int
    started: str


class NodeEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A node, with its addresses and the process that was last started for it."""

    number: int
    client: str
    peer: str
    http: str
    region: str = ""
    """Empty if the cluster was created without ``--regions``."""
    zone: str = ""
    weight: int = 1
    process: ProcessEntry | None = None
    is_gone: bool = False
    """Whether the node has left the cluster or was removed. If so, `dev up` does not start it."""

    @property
    def name(self) -> str:
        """The node's name, such as ``n1``. Its data directory and its log are named after it."""
        return f"n{self.number}"


class ClusterEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A dev cluster, with the options that it was created with."""

    format: int
    partitions: int
    replicas: int
    is_founded: bool
    """Whether the cluster has ever been ready. After that, each node uses all others as seeds."""
    is_secure: bool = False
    """Whether the nodes use certificates."""
    nodes: tuple[NodeEntry, ...]

    @property
    def regions(self) -> tuple[str, ...]:
        """The regions that have members, oldest first."""
        return tuple(dict.fromkeys(node.region for node in self.nodes if not node.is_gone))

    def addresses_in(self, region: str) -> tuple[str, ...]:
        """Return the client addresses of a region's members."""
        return tuple(n.client for n in self.nodes if n.region == region and not n.is_gone)

    def node(self, number: int) -> NodeEntry:
        """Return the node with this number, or raise `KeyError`."""
        if not 1 <= number <= len(self.nodes):
            raise KeyError(number)
        return self.nodes[number - 1]

    def with_node(self, node: NodeEntry) -> ClusterEntry:
        """Return a copy of the cluster in which ``node`` replaces the entry with the same
        number."""
        nodes = tuple(node if each.number == node.number else each for each in self.nodes)
        return msgspec.structs.replace(self, nodes=nodes)

    def with_new_node(self, *, zone: str = "", weight: int = 1, region: str = "") -> ClusterEntry:
        """Return a copy of the cluster with one more node, which gets the next ports."""
        base_port = int(self.nodes[0].client.rpartition(":")[2])
        added = _new_node(len(self.nodes) + 1, base_port, region)
        added = msgspec.structs.replace(added, zone=zone, weight=weight)
        return msgspec.structs.replace(self, nodes=(*self.nodes, added))


def new_cluster(
    *,
    nodes: int,
    base_port: int,
    partitions: int,
    replicas: int,
    is_secure: bool = False,
    regions: tuple[str, ...] = (),
) -> ClusterEntry:
    """Describe a new cluster with ``nodes`` nodes in each region.

    The ports of node K start at ``base_port + 10 * (K - 1)``.
    """
    # The region of each node, in order. Without regions, all nodes are in the region "".
    placed = [region for region in regions or ("",) for _ in range(nodes)]
    return ClusterEntry(
        format=FORMAT,
        partitions=partitions,
        replicas=replicas,
        is_founded=False,
        is_secure=is_secure,
        nodes=tuple(_new_node(number, base_port, each) for number, each in enumerate(placed, 1)),
    )


def _new_node(number: int, base_port: int, region: str) -> NodeEntry:
    port = base_port + PORT_STEP * (number - 1)
    client, peer, http = (f"127.0.0.1:{port + offset}" for offset in range(PORTS_PER_NODE))
    return NodeEntry(number=number, client=client, peer=peer, http=http, region=region)


def last_port(nodes: int, base_port: int) -> int:
    """Return the highest port that a cluster with this many nodes uses."""
    return base_port + PORT_STEP * (nodes - 1) + PORTS_PER_NODE - 1


class DevDirectory:
    """A directory that may hold a dev cluster."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()

    def data_of(self, node: NodeEntry) -> Path:
        """Return the node's data directory."""
        return self.path / node.name

    @property
    def security(self) -> Path:
        """The directory for the CA and the certificates of a secure cluster."""
        return self.path / "security"

    def log_of(self, node: NodeEntry) -> Path:
        """Return the path of the node's log, which contains the output of all its runs."""
        return self.path / f"{node.name}.log"

    def id_of(self, node: NodeEntry) -> str | None:
        """Return the node id from the node's data directory, or None before its first start."""
        try:
            identity = json.loads((self.data_of(node) / IDENTITY_FILE).read_bytes())
        except OSError, ValueError:
            return None
        found = identity.get("node_id") if isinstance(identity, dict) else None
        return found if isinstance(found, str) else None

    def load(self) -> ClusterEntry | None:
        """Read the state file. Return None if it is missing, and raise `Refused` if it is
        invalid."""
        try:
            content = (self.path / STATE_FILE).read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise Refused(f"{self.path}: {error.strerror}") from None
        try:
            found = msgspec.json.decode(content, type=ClusterEntry)
        except msgspec.MsgspecError as error:
            raise Refused(
                f"{self.path / STATE_FILE} does not describe a dev cluster: {error}"
            ) from None
        if found.format != FORMAT:
            raise Refused(
                f"{self.path / STATE_FILE} has format {found.format}: this program reads {FORMAT}"
            )
        return found

    def save(self, cluster: ClusterEntry) -> None:
        """Replace the state file."""
        content = msgspec.json.format(msgspec.json.encode(cluster)) + b"\n"
        write_private(self.path / STATE_FILE, content)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the cluster against changes by other commands. Raises `Refused` if already
        locked."""
        try:
            SYSTEM_FILES.make_directory(self.path)
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
            descriptor = os.open(self.path / LOCK_FILE, flags, 0o600)
        except OSError as error:
            raise Refused(f"{self.path}: {error.strerror}") from None
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Refused(
                    f"another dyn-cli dev command is changing {self.path}: wait until it is done"
                ) from None
            yield
        finally:
            os.close(descriptor)
