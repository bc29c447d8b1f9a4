"""The cluster: its ring, its nodes, hints, copies and transfers."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.wire.client.buckets import BucketEntry, entries_for
from dynamo_py.wire.messages import Counter, Message, NodeId, Request, Span, message, part, request
from dynamo_py.wire.rights import ANY_USER, READ_ALL, Rights, read_of


@part(fields_before=(5,))
class RingNode(NamedTuple):
    """A node as clients see it."""

    node: NodeId
    name: str
    client_address: str
    """Where clients reach it; empty: they do not."""
    zone: str
    state: str
    """``up``, ``suspect``, ``drained`` (level 1: it refuses clients until it is restarted) or
    ``down``, as the asked node believes."""
    machine: str = ""
    """Its machine; empty for all nodes if no member has named one."""


@message(17, fields_before=(7, 7, 7))
class Ring(Message, frozen=True):
    """The answer to `GetRing`."""

    cluster: str
    cluster_id: NodeId
    replicas: Counter
    digest: int
    """64 bits that name this state of the ring and of the buckets; sent with requests."""
    nodes: list[RingNode]
    owners: list[int]
    """For each token, from 0, the index into ``nodes`` of its owner; -1: none that is listed."""
    buckets: list[BucketEntry] = []
    spreads_over_zones: bool = False
    """Whether primaries are spread over the zones even if there are fewer zones than primaries."""
    now_ms: Counter = 0
    """The cluster's time, from which clients take the sequence numbers of strong writes."""


def _own_ring(user: str, rights: Rights, asked: Message, answer: Ring) -> Ring:
    return replace(answer, buckets=entries_for(rights, answer.buckets))


@request(16, needs=ANY_USER, shows=_own_ring)
class GetRing(Request[Ring], frozen=True):
    """Ask for the ring, by which clients route."""


UNKNOWN_AGE = -1


@part(fields_before=(14,))
class NodeStatus(Message, frozen=True):
    """One member, as the asked node sees it; numbers are -1 if it did not answer."""

    name: str
    id: str
    address: str
    zone: str
    weight: int
    membership: str
    """``joining``, ``member`` or ``leaving``."""
    state: str
    """``up``, ``suspect``, ``drained`` or ``down``."""
    tokens: int
    bytes: int
    keys: int
    hints: int
    incomplete: int = 0
    http: str = ""
    """Its address for HTTP; empty: none."""
    starting: bool = False
    release: str = ""
    """The first release with the level of its messages; empty while it is not known."""
    machine: str = ""
    state_ms: int = UNKNOWN_AGE
    """For how long the asked node has seen it in this ``state``; at most since its own start."""
    disk_full: bool = False
    ahead_ms: int = 0
    """How far its clock is ahead of most others, where that is too far; negative: behind."""


@message(19, fields_before=(8,))
class Status(Message, frozen=True):
    """The answer to `GetStatus`."""

    cluster: str
    table_version: int
    table_digest: str
    converged: bool
    """All live members report the same ownership table and member map."""
    nodes: list[NodeStatus]
    waiting_for: list[str]
    """What keeps the cluster from being at rest, a line each."""
    partitions: int
    replicas: int
    release: str = ""
    """The oldest release among the members. What later ones introduced is not used yet."""
    warnings: list[str] = []
    """Settings that members were started with and that do not hold, a line each."""


@request(18, needs=READ_ALL)
class GetStatus(Request[Status], frozen=True):
    """Ask a node for the cluster's status, as it sees it."""


class Holding(Message, frozen=True):
    """What one node holds of a key."""

    node: str
    role: str
    """``primary``, ``fallback`` or ``other``."""
    state: str
    """``up``, ``suspect``, ``drained`` or ``down``."""
    answer: str
    """``record``, ``hint``, ``nothing``, ``damaged``, or why it did not answer."""
    complete: bool
    dots: list[str]
    """The dots of its siblings: boot in hexadecimal, ``.``, life, ``:``, counter."""
    siblings: int
    """How many siblings it holds, tombstones counted."""
    tombstone: bool
    """All of them are tombstones."""
    hinted_for: list[str]


@message(21, fields_before=(6, 6, 8))
class Explanation(Message, frozen=True):
    """The answer to `Explain`."""

    position: int
    """The key's position, 64 bits."""
    partition: int
    primaries: list[str]
    fallbacks: list[str]
    holdings: list[Holding]
    slow: list[str]
    """The stages of the last slow request for it, a line each."""
    coordinator: str = ""
    """In a strong bucket the primary that decides on the key."""
    undecided: list[str] = []
    """The nodes that have accepted a record of which they do not know whether it was chosen."""
    holder: str = ""
    """If the key is a lock that is held: the holder's host name and process id."""


@request(20, needs=read_of("key"))
class Explain(Request[Explanation], frozen=True):
    """Ask where a key lives, and what each node holds of it."""

    key: bytes


class HintsKept(NamedTuple):
    """What one node keeps for another. A hint that is kept for two nodes counts for both."""

    holder: str
    target: str
    hints: Counter
    bytes: Counter
    age_ms: Span
    """How long the oldest has waited."""
    per_minute: Counter
    """How many are delivered in a minute, by a moving average."""
    eta_s: int
    """Seconds until the last one is delivered, at that rate; -1: not known."""


@message(25)
class HintFigures(Message, frozen=True):
    """The answer to `GetHints`."""

    kept: list[HintsKept]
    damaged: Counter
    """How many hints could not be read since the start, and are lost."""
    counting: list[str]
    """The names of the nodes that have not counted all of theirs yet, after a start."""
    silent: list[str]
    """The names of the members that did not answer: what they keep is not known."""


@request(24, needs=READ_ALL, nodes_ask=True)
class GetHints(Request[HintFigures], frozen=True):
    """Ask which hints are kept: on all nodes, and between nodes on the asked one."""


class PairSync(NamedTuple):
    """Two copies of a partition, by the last comparison that ``node`` has made with ``peer``."""

    partition: Counter
    node: str
    peer: str
    age_ms: int
    """How long ago they were last found in sync; -1: not since the node's start."""
    differences: Counter
    """Keys that differed in the last exchange."""
    problem: str
    """Why they are not known to be in sync; empty: they were in the last exchange."""


@message(27)
class Sync(Message, frozen=True):
    """The answer to `GetSync`."""

    pairs: list[PairSync]
    """Pairs of copies: each two primaries of each partition."""
    silent: list[str]
    """The names of the members that did not answer: what they compare is not known."""


@request(26, needs=READ_ALL, nodes_ask=True)
class GetSync(Request[Sync], frozen=True):
    """Ask which copies are equal. Between nodes: of the pairs that the asked one compares."""

    compare: bool
    """Compare all copies now, and what differs first."""


class TransferFigures(NamedTuple):
    """A partition that is being transferred, as reported by its receiver."""

    partition: Counter
    giver: str
    receiver: str
    keys: Counter
    keys_total: Counter
    """How many the giver held, by its last request."""
    bytes: Counter
    bytes_total: Counter
    """As ``keys_total``."""
    age_ms: Counter
    state: str
    """``copying``, ``copied``, or why it waits."""


@message(83)
class Transfers(Message, frozen=True):
    """The answer to `GetTransfers`."""

    transfers: list[TransferFigures]
    left: list[tuple[str, Counter]]
    """How many tokens each node still has to give away, by its name."""
    cleaning: list[tuple[str, Counter]]
    """How many partitions each node holds that it is no primary of any more."""
    silent: list[str]


@request(82, needs=READ_ALL, nodes_ask=True)
class GetTransfers(Request[Transfers], frozen=True):
    """Ask which partitions are being transferred; between nodes: to the asked one."""
