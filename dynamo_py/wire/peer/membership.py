"""Membership: who belongs to the cluster, and what all nodes must agree on."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from dynamo_py.wire.client.buckets import BucketEntry
from dynamo_py.wire.messages import (
    Address,
    Counter,
    Done,
    Message,
    Name,
    NodeId,
    Request,
    message,
    node_request,
    part,
)


class TableEntry(NamedTuple):
    """The owner of a token. Of two entries the greater by (term, version, owner) wins."""

    token: int
    term: int
    """Grows when the token of a removed member is taken over."""
    version: int
    """Grows with each transfer."""
    owner: NodeId
    """The owner's id; 16 bytes 0: nobody."""


@part(fields_before=(9,))
class MemberEntry(NamedTuple):
    """A committed member.

    Of two entries for a node, one that is ``removed`` wins; then the one with the higher
    ``taken_back``; then the one whose state is further along, in the order below; then the one with
    the higher version. So a committed change is undone only by a node that knows of it: a member
    that is ``leaving`` may become a ``member`` again.
    """

    node: NodeId
    version: int
    state: str
    """``joining``, ``member``, ``leaving`` or ``removed``."""
    name: str
    weight: int
    zone: str
    staged: str = ""
    """The state that it is to have once the staged changes are committed; empty: none is staged."""
    successor: Annotated[bytes, Meta(max_length=16)] = b""
    """For a node that is removed, or staged to be: the node that takes its tokens. Empty:
    `ring.claim` spreads them."""
    taken_back: int = 0
    """How often it was leaving and became a member again."""
    machine: str = ""
    """What the nodes of one machine share; empty: the node's own name. Left out of digests and of
    stored entries where it is empty."""


class AccessEntry(NamedTuple):
    """A user, a credential or a right, as committed.

    It is given while its version is odd, and withdrawn while that is even; of two entries for one
    thing the higher version wins. One that belongs to a former version of its user is void. The
    entry of the kind ``floor`` has the floor of these entries as its ``secret``, in decimal digits:
    see `BucketEntry`.
    """

    user: str
    user_version: Annotated[int, Meta(ge=0)]
    """The version of the user's own entry to which it belongs; 0 in that entry itself."""
    kind: str
    """``user``, ``password``, ``token``, ``role``, ``read``, ``write`` or ``admin``. An entry of
    the kind ``restored`` has no user, and records the newest restored backup of a cluster."""
    scope: bytes
    """What a right applies to: routing keys that begin with this, all if it is empty. For a token,
    its SHA-256; for a role, its name."""
    version: Annotated[int, Meta(ge=0)]
    """Rises above all others of users and rights whenever it is given or withdrawn."""
    secret: str = ""
    """Of a password: its hash. Of a user whom a restore has added: the version at that time."""

    def __repr__(self) -> str:
        """Without its secret."""
        return f"AccessEntry({self.user!r}, {self.kind!r}, version={self.version})"


@node_request(48, fields_before=(7, 8, 8))
class Table(Request[Done], frozen=True):
    """What all nodes must agree on.

    A node that has changed something sends the new entries. As the answer to `GetTable` and `Join`
    it has all of them.
    """

    cluster: str
    cluster_id: NodeId
    """Its id; a table of another cluster is ignored."""
    partitions: int
    replicas: int
    entries: list[TableEntry]
    members: list[MemberEntry]
    buckets: list[BucketEntry] = []
    access: list[AccessEntry] = []
    """Users, credentials and rights."""
    spreads_over_zones: bool = False
    """Whether replicas are spread over the zones even if there are fewer zones than replicas. Once
    it is true on one node, it becomes true on all, and stays so."""


@node_request(47)
class GetTable(Request[Table], frozen=True):
    """Ask for all table entries and members."""


@message(75)
class Readmission(Message, frozen=True):
    """The answer to `Join` of a node that is a member, and has lost its directory.

    Its name and its address are those of a member that is down. It takes the former id, and fills
    its copies from the other replicas before they vote. While that member is believed up, the
    answer is a `Failure` that may be repeated; from another address it is a `WrongState`.
    """

    node: NodeId
    """The member's id, which the node takes again."""
    table: Table


@node_request(49, fields_before=(6,))
class Join(Request[Table], frozen=True):
    """A new node asks to become a member. It is answered once it is admitted.

    If a member of its name and address is down, it is that node, on an empty disk: the answer is a
    `Readmission`.
    """

    node: NodeId
    name: Name
    """Its name, unique in the cluster."""
    zone: Address
    """Its zone, at most 256 characters; empty: a zone of its own."""
    weight: Counter
    peer_address: Address
    is_staged: bool = False
    """It waits, without tokens, until an operator commits its joining."""
    machine: Address = ""
    """As in `MemberEntry`. A node that has one does not join by a member of level 0."""


@node_request(52)
class Gossip(Message, frozen=True):
    """A message of the failure detector. Sent with request id 0: it has no answer."""

    payload: bytes
    """As the package ``gossip`` encodes it; opaque here."""


@message(77, fields_before=(1,))
class Progress(Message, frozen=True):
    """The answer to `AskProgress`.

    A node whose directory has come less far has an older copy of it.
    """

    sequence: Counter
    """How many batches the store had, by the node's last report; 0: not known."""
    filling: list[Counter] = msgspec.field(default_factory=list)
    """The partitions whose copies the answering node is still filling."""


@node_request(76)
class AskProgress(Request[Progress], frozen=True):
    """A node that starts asks each other member how far its store had come.

    It serves nobody until a majority of the members, itself counted, has answered this and
    `AskWatermark`.
    """

    node: NodeId


NodeIdOrEmpty = Annotated[bytes, Meta(max_length=16)]


@message(97, since=1)
class FounderVote(Message, frozen=True):
    """The answer to `ElectFounder`, what the node has promised and voted for. It is on its disk."""

    voter: NodeId
    promised_round: Counter = 0
    """The latest ballot that it takes part in."""
    promised_to: NodeIdOrEmpty = b""
    """Its proposer."""
    accepted_round: Counter = 0
    """The ballot of its last vote."""
    accepted_from: NodeIdOrEmpty = b""
    """Its proposer."""
    founder: NodeIdOrEmpty = b""
    """The founder for which it voted last, in the ballot of the two fields above; empty: none."""


@node_request(96, since=1)
class ElectFounder(Request[FounderVote], frozen=True):
    """Nodes that have no cluster yet ask for a vote on which of them founds it.

    A ballot is the pair of ``round`` and ``proposer``; the higher pair is the later one. A node
    that has a cluster answers with a `Failure`. `dynamo_py.cluster.joining.founder_election` says
    why two nodes are never elected.
    """

    round: Counter
    proposer: NodeId
    founder: NodeIdOrEmpty = b""
    """The node to vote for; empty: only promise to take part in no earlier ballot."""


@message(23, fields_before=(12, 15, 15))
class NodeFacts(Message, frozen=True):
    """The answer to `GetNodeFacts`."""

    name: str
    table_version: int
    table_digest: str
    members_digest: str
    tokens: int
    bytes: int
    keys: int
    hints: int
    incomplete: int
    forgetting: list[tuple[Counter, str]] = []
    """Number of keys that wait for tombstone collection, and what blocks it."""
    starting: bool = False
    """Whether it refuses gets and puts, until others have told it that its data directory is no old
    copy."""
    giving: list[tuple[Counter, str]] = []
    """Number of tokens that it should give away and cannot yet, and why."""
    disk_full: bool = False
    """Whether it refuses all writes but deletes until there is room on its disk."""
    warnings: list[str] = []
    """Settings that it was started with and that do not hold, a line each."""
    drained: bool = False
    """Whether it refuses clients until it is restarted, or checks whether it may."""
    spare: bool = False
    """Whether it owns no token and will get none, because its share is less than one partition."""


@node_request(22)
class GetNodeFacts(Request[NodeFacts], frozen=True):
    """Ask a node for its own stats."""


@node_request(117, since=2)
class Audited(Request[Done], frozen=True):
    """Lines for the audit log, from the member that has carried out what they record."""

    lines: list[bytes]
    """A JSON object each."""
