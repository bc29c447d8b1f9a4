"""Vitals: each node's own measurements of its disk, its links and its background work."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.wire.messages import Counter, Done, Message, Request, Span, message, part, request
from dynamo_py.wire.rights import ADMIN_ALL, EVERYTHING, READ_ALL, Rights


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


class RejectedPeer(NamedTuple):
    """A member that answers at its address, but whose certificate is rejected."""

    peer: str
    """The name of the member."""
    problem: str
    """The description of the problem, with advice."""
    missing_host: str
    """The member's advertised host if the certificate lacks it. Otherwise empty."""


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


@part(fields_before=(24, 24, 24, 24, 24))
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
    """The reason why the node's readiness check fails. Empty if it is ready, joining or leaving."""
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


@request(216, changes_state=False, needs=READ_ALL, shows=_visible_vitals, nodes_ask=True, since=4)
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


@request(218, changes_state=True, needs=ADMIN_ALL, nodes_ask=True, since=4)
class RecordBackup(Request[Done], frozen=True):
    """Make all reachable members store the time of a complete backup that has just finished.

    If the sender is another node, the request concerns only the receiving node.
    """
