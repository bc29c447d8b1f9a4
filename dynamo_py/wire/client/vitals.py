"""Vitals: each node's own measurements of its disk, links, clients and background work."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.wire.client.activity import PAST_STEP_S
from dynamo_py.wire.messages import (
    RECENT_NODE,
    Counter,
    Done,
    Message,
    Request,
    Span,
    message,
    part,
    request,
)
from dynamo_py.wire.rights import ADMIN_ALL, ANY_USER, EVERYTHING, READ_ALL, Rights

RECENT_S = 180
"""How long a node remembers its clients' problems, its own pauses and other members' outages."""
PROBLEM_STEPS_MAX = RECENT_S // PAST_STEP_S
SLOW, SLOW_S = "slow", 1.0
DELAYED, DELAYED_S = "delayed", 0.25
LARGE, LARGE_BYTES = "large", 64 * 1024
QUEUED, QUEUED_S = "queued", 5.0
STARVED, UNSELECTIVE = "starved", "unselective"
"""The values of `ClientProblem.kind` that are no errors, with their thresholds."""
CONNECT, TLS, LOGIN = "connect", "tls", "login"
"""The values of `ClientProblem.operation` for the steps that open a connection."""
TRANSFER = "HTTP transfer"
"""The value of `ClientProblem.operation` for the upload of a request or the download of a reply."""
SHED = "HandshakeRefused"
"""The value of `ClientProblem.kind` for a TLS handshake that the client port has not processed."""
STALL_S = 1.0
"""A commit that takes longer than this is a stall of the disk."""
DELAYED_SHARE = 0.25
"""The share of a node's requests, or of one client's requests to it, from which delays matter."""
REPORTED_ERRORS = frozenset(
    (
        *("DeadlineExceeded", "NodeUnavailable", "InvalidRequest", "UnreadableValue"),
        *("SiblingsFound", "Locked", "LockLost", "SnapshotLost", "CursorExpired"),
    )
)
"""The errors that a client can raise by itself, and that are no normal outcome of a call."""
REPORTED_OPERATIONS = frozenset(
    (
        *("get", "put", "update", "bulk write", "scan", "count", "find", "feed", "snapshot"),
        *("transaction", "lock", "request"),
    )
)
REPORTED_PROBLEMS_MAX = 16
"""Maximum number of entries in a `ReportProblems`."""


@part(fields_before=(7, 7, 7, 7, 7))
class DiskVitals(NamedTuple):
    """The speed and the free space of a node's disk."""

    commit_ms: Counter = 0
    """The median duration of the last five commits."""
    wait_ms: Counter = 0
    """How long the oldest uncommitted write has been waiting for the disk."""
    used_bytes: Counter = 0
    """The space in use on the file system, also by other programs. It is 0 if unknown."""
    free_bytes: Counter = 0
    """The space on the file system that is still available to the node."""
    full_in_s: Counter | None = None
    """The estimated time until no space is left. None unless the free space is falling steadily."""
    is_full: bool = False
    """Whether the disk is full, so that the node rejects all writes except deletes."""
    failure: str = ""
    """If the node rejects all writes for another reason than a full disk, the error message.
    Otherwise empty."""
    stalls: Counter = 0
    """The number of commits that took more than a second in the last three minutes. Those that a
    pause of the node's process can explain are left out."""
    stall_age_ms: Counter = 0
    """The time since the node noticed the latest of them, which can take 10 s."""


@part(fields_before=(4, 4, 4, 4, 4))
class LinkVitals(NamedTuple):
    """The quality of the connection that a node has opened to another node."""

    peer: str
    """The name of the other node."""
    round_trip_ms: Counter
    """The fastest round trip in the latest probe."""
    packets: Counter
    """The number of packets that were sent in about the last minute, or 0 if unknown."""
    lost: Counter
    """The number of these packets that were lost."""
    network_ms: Counter | None = None
    """The kernel's estimate of a round trip, or None if it is unknown. Unlike ``round_trip_ms``, it
    leaves out the time for which a ping waits behind the nodes' own data."""


class ClientProblem(NamedTuple):
    """The requests of one client that had the same problem in the last three minutes.

    If too many clients have problems, the rarer ones are merged, and lose their names.
    """

    kind: str
    """The name of the error, or a status such as ``HTTP 413``. Otherwise ``slow`` for a request
    that took a second, ``delayed`` for a get or put that took 250 ms, or ``starved`` for a conflict
    of a client that has kept losing on one key for 2 s. The kind ``large`` is a possible cause of
    problems: a write of 64 KiB or, while `GetActivity` has the node measure, a get of that size.
    The kind ``unselective`` is a page of a `Find` that ended early with no match for ``where``.
    The kind ``queued`` is a lock that a client got after 5 s behind several other holders."""
    operation: str
    """The kind of request, such as ``get`` or ``feed``. It is ``connect``, ``tls`` or ``login`` if
    the client could not open a connection, and ``HTTP transfer`` if the client was slow to send a
    request or to read a response."""
    user: str
    """The user's name, or empty if it is unknown."""
    host: str
    """The client's address as in `ClientLoad`, or empty if it is unknown."""
    bucket: str
    """The bucket's name, or empty if it is unknown."""
    counts: list[Counter]
    """The number of these requests in each interval of `ClientProblems.answered`."""
    age_ms: Counter
    """The time since the latest of them."""
    longest_ms: Counter = 0
    """The longest duration among them, or 0 if it was not measured."""
    key: bytes = b""
    """Their routing key, if they all had the same key of at most 300 bytes. Otherwise empty."""
    example: str = ""
    """The latest error message. It is empty if the message could quote a value."""
    size_bytes: Counter = 0
    """The total size of the requests of the kind ``large``. Otherwise 0."""
    is_reported: bool = False
    """Whether the client has counted these calls itself, and has sent them in `ReportProblems`."""
    node: str = ""
    """The name of the node for which the client has waited, if it has reported one."""


class ClientProblems(NamedTuple):
    """The requests that have failed or were slow on one node in the last three minutes."""

    answered: list[Counter]
    """The number of all gets and puts in each 5-second interval, oldest first. The last interval
    has not ended yet. The list is empty if ``problems`` is."""
    problems: list[ClientProblem]
    """The most frequent problem comes first."""


class Pauses(NamedTuple):
    """The delays of a node's event loop by 100 ms or more, in the last three minutes."""

    pauses: Counter = 0
    """The number of these delays."""
    total_ms: Counter = 0
    """Their total duration."""
    longest_ms: Counter = 0
    """The duration of the longest one."""
    period_ms: Counter = 0
    """The total length of the 10-second intervals in which they have ended."""
    age_ms: Counter = 0
    """The time since the latest one."""
    slow_periods: Counter = 0
    """The number of those intervals in which a delay has reached 1 s."""


class Outages(NamedTuple):
    """The outages of another member that a node has seen in the last three minutes."""

    peer: str
    """The name of the member."""
    outages: Counter
    """The number of times that it went down."""
    age_ms: Counter
    """The time since it last went down."""
    first_age_ms: Counter
    """The time since it first went down."""


class ClientHost(NamedTuple):
    """The connections from one host to a node's client port and HTTP port."""

    host: str
    """The clients' address, as in `ClientLoad`. It is empty for the sum of all unlisted hosts."""
    connections: Counter
    """The number of open connections."""
    packets: Counter
    """The number of packets that the node has sent on the measured connections in a minute."""
    lost: Counter
    """The number of these packets that were lost, or 0 if the losses did not recur."""


class RegionTrip(NamedTuple):
    """The kernel's estimate of a round trip from a node to another region."""

    region: str
    """The name of the other region."""
    round_trip_ms: Counter
    """The latest estimate, which is the median over the node's links to that region."""
    usual_ms: Counter
    """The lowest such estimate in the last hour."""


class RejectedPeer(NamedTuple):
    """A member that answers at its address, but whose certificate is rejected."""

    peer: str
    """The name of the member."""
    problem: str
    """The description of the problem, with advice."""
    missing_host: str
    """The member's advertised host if the certificate lacks it. Otherwise empty."""


class FailedContact(NamedTuple):
    """The reason why a node gets no answer from another member."""

    peer: str
    """The name of the member."""
    address: str
    """The member's address for other nodes."""
    cause: str
    """``name_unresolved``, ``connection_refused``, ``no_reply`` (the connection is accepted),
    ``wrong_node``, ``handshake_failed``, ``untrusted_certificate``, ``unknown_authority`` or
    ``certificate_refused`` (by the member). It is empty for a timeout or another error. Treat an
    unknown value as empty."""
    problem: str
    """The error of the latest attempt."""


class Concern(NamedTuple):
    """The two parts of a warning about security."""

    problem: str
    """The description of the problem."""
    advice: str
    """The operator's next step."""


@part(fields_before=(4, 4, 4, 4, 4))
class ExpiringCertificate(NamedTuple):
    """A certificate that expires within 30 days, or has expired."""

    file: str
    """The certificate's file on the node, or empty if a client has presented the certificate."""
    subject: str
    """The name in the certificate."""
    left_s: int
    """The time until it expires. It is negative if the certificate has expired."""
    warning: str
    """The warning in the cluster's status, which ends with the remedy."""
    concern: Concern | None = None
    """The text of ``warning``, split into the problem and the advice. It is None if the node is
    below level 5."""


class MachineVitals(NamedTuple):
    """The CPU load and the memory of a node's machine, which other programs may share."""

    cores: Counter
    """The number of the machine's logical cores."""
    cpu_percent: Counter | None
    """The share of a recent 10 s for which these cores were busy. None just after a start."""
    memory_bytes: Counter
    """The machine's memory, or the limit of the node's container or service if that leaves less
    memory free."""
    free_memory_bytes: Counter
    """The part of ``memory_bytes`` that is unused, or that the kernel can reclaim."""
    quota_percent: Counter = 0
    """The node's CPU quota as a share of one core if it throttles the node, otherwise 0."""


@part(fields_before=(24, 24, 24, 24, 24, 33))
class NodeVitals(NamedTuple):
    """One node's own view of its health."""

    node: str
    """The name of the node."""
    uptime_ms: Counter
    """The time since the node started."""
    is_probing: bool = False
    """Whether a probe is running, so that the figures do not include all of its results yet."""
    lag_ms: Counter = 0
    """The median delay of the node's event loop in the latest probe."""
    disk: DiskVitals = DiskVitals()
    """The state of the node's disk."""
    unreachable: list[str] = []
    """The names of the members that did not answer the latest probe, and are still silent."""
    links: list[LinkVitals] = []
    """The links to the other members. A long list is shortened to the worst links."""
    damage: list[str] = []
    """Descriptions of the known damage in the node's store."""
    damage_advice: str = ""
    """The operator's next step, or empty if ``damage`` is empty."""
    damage_found: Counter = 0
    """The number of times that the node has found damage since it started."""
    why_not_serving: str = ""
    """The reason why the node serves no requests. Empty if it does, or is joining or leaving."""
    stalled_ms: Counter = 0
    """How long the node's work for a membership change has made no progress."""
    obstacles: list[str] = []
    """The reasons why that work cannot proceed, with the most frequent first."""
    purge_pending: Counter = 0
    """The number of deleted or expired keys that the node has not purged yet."""
    purge_overdue_s: Counter = 0
    """The time since the oldest key in ``purge_pending`` should have been purged."""
    backup_age_s: Counter | None = None
    """The time since the latest `RecordBackup` that reached this node, or None."""
    backup_age_s_max: Counter = 0
    """The age from which a backup is overdue, or 0 if it never is."""
    certificates: list[ExpiringCertificate] = []
    """The certificates of this node and of its recent clients that expire soon."""
    exposure: str = ""
    """A warning, with advice, if anyone on the network can use the node. Otherwise empty."""
    security: list[str] = []
    """The node's warnings about security, apart from ``exposure``."""
    notes: list[str] = []
    """The node's warnings about settings that are not in effect."""
    settings: dict[str, str] = {}
    """The settings that are usually equal on all nodes, with their values as JSON. Only an admin of
    everything receives the settings that control access."""
    open_files: Counter = 0
    """The number of file descriptors that the node's process has open."""
    open_files_max: Counter = 0
    """The limit on that number, or 0 if it is unknown."""
    exposure_concern: Concern | None = None
    """The text of ``exposure``, split into the problem and the advice. It is None if ``exposure``
    is empty, or if the node is below level 5."""
    rejected: list[RejectedPeer] = []
    """The members whose certificate the node has rejected in its latest attempt to connect. The
    node lists itself if it reaches no member, and its certificate lacks its address."""
    clients: ClientProblems | None = None
    """The recent problems of the node's clients. It is None if the node is below level 5."""
    pauses: Pauses = Pauses()
    """The recent times at which the node's process did not run, or was blocked."""
    outages: list[Outages] = []
    """The members that the node has recently seen going down."""
    has_started: bool = False
    """Whether the node has finished the checks of its data that follow a start."""
    has_http_clients: bool = False
    """Whether an application has used a bucket over the HTTP port in the last three minutes."""
    client_hosts: list[ClientHost] = []
    """The hosts of the node's clients that have the most connections or lose the most packets."""
    distances: list[RegionTrip] = []
    """The round trips to the other regions."""
    machine: MachineVitals | None = None
    """The load of the node's machine. It is None if the node does not run on Linux, or is below
    level 6."""
    failed_contacts: list[FailedContact] = []
    """The reasons why up to 32 members do not answer, starting with those in ``unreachable``. A
    member that answers is listed only if its name does not resolve."""
    was_rolled_back: bool = False
    """Whether the node started with lost or outdated data."""


@message(217, since=4)
class Vitals(Message, frozen=True):
    """The reply to `GetVitals`."""

    nodes: list[NodeVitals]
    """One entry for each node that replied."""


def _visible_vitals(user: str, rights: Rights, asked: Message, answer: Vitals) -> Vitals:
    """Hide the ``security`` and ``http`` settings, unless the user administers the cluster."""
    if EVERYTHING in rights.admin:
        return answer

    def public(settings: dict[str, str]) -> dict[str, str]:
        return {n: v for n, v in settings.items() if not n.startswith(("security.", "http."))}

    nodes = [each._replace(settings=public(each.settings)) for each in answer.nodes]
    return replace(answer, nodes=nodes)


@request(
    216,
    changes_state=False,
    needs=READ_ALL,
    shows=_visible_vitals,
    nodes_ask=True,
    since=4,
    delivery=RECENT_NODE,
)
class GetVitals(Request[Vitals], frozen=True):
    """Request the vitals of all members that the receiving node can reach.

    In a *probe*, a node syncs its disk a few times, and pings the other members. The reply does not
    wait for it, so repeat the request until `NodeVitals.is_probing` is false for all nodes.
    """

    probe_age_ms: Span | None = None
    """If set, a node starts a probe unless it has started one within this time."""
    is_local: bool = False
    """Whether only the receiving node reports. That is implied if the sender is another node."""
    is_regional: bool = False
    """Whether a probe leaves out the members of other regions, whose links may be slow or cut."""


class ReportedProblem(NamedTuple):
    """The calls of one client that had the same problem since its previous report."""

    kind: str
    """``slow``, ``delayed`` or ``queued`` as in `ClientProblem`, or the error of the calls:
    ``DeadlineExceeded``, ``NodeUnavailable``, ``InvalidRequest``, ``UnreadableValue``,
    ``SiblingsFound``, ``Locked``, ``LockLost``, ``SnapshotLost`` or ``CursorExpired``."""
    operation: str
    """One of ``get``, ``put``, ``update``, ``bulk write``, ``scan``, ``count``, ``find``, ``feed``,
    ``snapshot``, ``transaction``, ``lock`` and ``request``."""
    scope: bytes
    """The bucket's name and a NUL, the routing key of a lock, or empty."""
    node: bytes
    """The id of the node that was slow, or empty."""
    times: Counter
    """The number of these calls. A node counts at most 10,000."""
    longest_ms: Counter
    """The longest duration among them, or 0 if it was not measured."""


@request(215, changes_state=False, needs=ANY_USER, since=5)
class ReportProblems(Request[Done], frozen=True):
    """Tell a node about the sender's failed and slow calls, which it then includes in its vitals.

    The node attributes them to the connection's user and host. It skips entries with an unknown
    kind or operation, and leaves out a ``scope`` in which the user may read nothing. The Python
    client sends this message with the request id 0, so that it gets no reply.
    """

    problems: list[ReportedProblem]
    """A node reads only the first 16 entries."""


@request(218, changes_state=True, needs=ADMIN_ALL, nodes_ask=True, since=4, delivery=RECENT_NODE)
class RecordBackup(Request[Done], frozen=True):
    """Make all reachable members store the time of a complete backup that has just finished.

    If the sender is another node, the request concerns only the receiving node.
    """
