"""Gossip-based group membership, using SWIM with Lifeguard's suspicion mechanism.

Each node knows all members of the cluster, probes them in turn, and reports whether each is alive,
suspect, down or has left. Members can also publish small payloads about themselves to all other
members.

`Swim` implements the protocol without I/O: it takes events and returns actions. `Agent` runs it on
trio over any transport.

Sources: Das, Gupta, Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
Membership Protocol" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for
More Accurate Failure Detection" (DSN-W 2018).
"""

# swim, events, agent                    start here: the state machine, and its driver
# members, membership, table             the members, and how their records merge
# failure_detector, suspicion            probes and suspicion
# dissemination, outbox, push_pull       spreading updates
# partners, congestion, sites, machines  large clusters, datacentres and shared machines

from __future__ import annotations

from .agent import Agent, AgentStatistics
from .config import GossipConfig
from .errors import GossipError
from .events import (
    Action,
    Change,
    Event,
    Leave,
    LinkLost,
    LinkMade,
    MemberChanged,
    PayloadChanged,
    Received,
    Send,
    SetAddress,
    SetMachines,
    SetPayload,
    SetSites,
    Tick,
)
from .members import Member, Payload, State
from .messages import Message, decode, encode
from .partners import choose_partners
from .statistics import SwimStatistics
from .swim import Swim

__all__ = [
    "Action",
    "Agent",
    "AgentStatistics",
    "Change",
    "Event",
    "GossipConfig",
    "GossipError",
    "Leave",
    "LinkLost",
    "LinkMade",
    "Member",
    "MemberChanged",
    "Message",
    "Payload",
    "PayloadChanged",
    "Received",
    "Send",
    "SetAddress",
    "SetMachines",
    "SetPayload",
    "SetSites",
    "State",
    "Swim",
    "SwimStatistics",
    "Tick",
    "choose_partners",
    "decode",
    "encode",
]
