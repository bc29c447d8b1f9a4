"""The settings of the gossip protocol.

The defaults suit a LAN. With them, a cluster of three declares a dead node down within four
seconds.
"""

from __future__ import annotations

from dataclasses import dataclass

from .errors import GossipError

PERIOD_S_MAX = 60
PARTNERS_MIN = 4


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """Settings of the gossip protocol. All nodes of a cluster should use the same values.

    The constructor raises `GossipError` if a value is out of range. Below, *live* members are the
    members that are alive or suspect.
    """

    period_s: float = 0.5
    """Interval between probes, which is also the time limit for one probe. A longer period reduces
    traffic but detects failures later. Use 0.5 on a LAN and 2 on a WAN. Range: 0.05 to 60."""

    ack_timeout_s: float = 0.2
    """Time to wait for the reply to a direct ping before asking other members to ping the target
    too. Set it above the slowest normal round trip. It must be at most half of ``period_s``, to
    leave time for these indirect probes. Range: 0.001 to 30."""

    helpers: int = 3
    """Number of members that are asked to ping a target that does not reply to a direct ping (k in
    the SWIM paper). With more members than ``partners``, at most one is asked. Range: 0 to 10."""

    suspicion_periods: float = 3.0
    """Determines the minimum time before a suspect member is declared down, which is
    ``suspicion_periods * period_s * max(1, log10(live members))``. A lower value detects failures
    sooner, but wrongly declares more slow nodes down. Range: 1 to 20."""

    suspicion_factor: float = 3.0
    """Maximum time before a suspect member is declared down, as a multiple of the minimum time. The
    maximum applies as long as no other node confirms the suspicion. This is beta in the Lifeguard
    paper, which uses 6. Range: 1 to 20."""

    confirmations: int = 3
    """Number of other nodes that must confirm a suspicion to reduce its timeout to the minimum (K
    in the Lifeguard paper). Range: 0 to 7."""

    local_health_max: int = 4
    """Limits how far a node extends its own timeouts when it seems to be slow or cut off itself.
    The timeouts grow by a factor of at most ``1 + local_health_max``. A higher value prevents more
    false suspicions, and a lower value detects failures sooner. This is S in the Lifeguard paper,
    which uses 8. Range: 0 (disabled) to 8."""

    gossip_interval_s: float = 0.1
    """Interval between rounds of gossip messages. No gossip messages are sent while there are no
    pending updates. Range: 0.01 to 10."""

    gossip_fanout: int = 2
    """Number of members that receive a gossip message in each round. Range: 1 to 10."""

    retransmit_factor: float = 2.0
    """Determines how many times each node sends an update, which is
    ``retransmit_factor * log2(live members + 1)``. This is lambda in the SWIM paper. Range: 1 to
    10."""

    piggyback_bytes_max: int = 1400
    """Maximum total size of the updates in one message. An update that is larger than this is sent
    on its own. Range: 128 to 4,096."""

    queue_max: int = 4096
    """Maximum number of updates waiting to be sent. If the queue is full, the update that has been
    sent most often is dropped, and a later push-pull (a comparison of member tables) repairs any
    loss. Range: 16 to 1,000,000."""

    sync_interval_s: float = 5.0
    """Average interval between push-pulls, in which a node compares its member table with the table
    of a random member. Range: 0.1 to 600."""

    reconnect_interval_s: float = 1.0
    """Interval between attempts to contact a member that is down or has left, or a seed address at
    which no live member is known. Range: 0.1 to 600."""

    stall_s: float = 0.5
    """If a timer fires later than this, the node assumes that its own process was paused, and does
    not count the delay against other nodes. Range: 0.05 to 60."""

    forget_after_s: float = 86_400.0
    """Time for which a member that is down or has left stays in the member table. Range: 1 to
    10,000,000."""

    members_max: int = 4096
    """Maximum size of the member table. If the table is full, a new member replaces the member that
    went down or left earliest. If all members are live, the new member is ignored. Range: 2 to
    65,536."""

    leave_s: float = 1.0
    """Maximum time that `Agent.leave` waits for its announcement to be sent. Range: 0 to 60."""

    far_factor: float = 2.0
    """Multiplies ``period_s``, and so the suspicion timeout, for members at other sites (see
    `Agent.set_sites`). The product should be at least twice the round trip between two sites.
    Range: 1 to 100."""

    partners: int = 0
    """Maximum number of members at each site that a node regularly probes and gossips with, or 0
    for all members. Use about 12 if the transport needs a connection for each member. Range: 0, or
    4 to 64."""

    lazy_topics: frozenset[int] = frozenset()
    """Topics whose payloads may reach a few members late. With more than 32 live members, a node
    relays them after other updates and only four times, and push-pulls close the gaps. Use this for
    payloads that all members change often or at the same moment."""

    def __post_init__(self) -> None:
        for name, low, high in _RANGES:
            value = getattr(self, name)
            if not low <= value <= high:
                raise GossipError(f"{name} is {value}; it must be from {low} to {high}")
        if 0 < self.partners < PARTNERS_MIN:
            raise GossipError(
                f"partners is {self.partners}; it must be 0, or at least {PARTNERS_MIN}"
            )
        if self.ack_timeout_s > self.period_s / 2:
            raise GossipError(
                f"ack_timeout_s is {self.ack_timeout_s}; it must be at most half of period_s, "
                f"which is {self.period_s}"
            )


_RANGES: tuple[tuple[str, float, float], ...] = (
    ("period_s", 0.05, PERIOD_S_MAX),
    ("ack_timeout_s", 0.001, 30),
    ("helpers", 0, 10),
    ("suspicion_periods", 1, 20),
    ("suspicion_factor", 1, 20),
    # One less than `ACCUSERS_MAX`, because the first accuser does not count as a confirmation.
    ("confirmations", 0, 7),
    ("local_health_max", 0, 8),
    ("gossip_interval_s", 0.01, 10),
    ("gossip_fanout", 1, 10),
    ("retransmit_factor", 1, 10),
    ("piggyback_bytes_max", 128, 4096),
    ("queue_max", 16, 1_000_000),
    ("sync_interval_s", 0.1, 600),
    ("reconnect_interval_s", 0.1, 600),
    ("stall_s", 0.05, 60),
    ("forget_after_s", 1, 10_000_000),
    ("members_max", 2, 65_536),
    ("leave_s", 0, 60),
    ("far_factor", 1, 100),
    ("partners", 0, 64),
)
