"""The kinds of reasons. Their values are sent over the wire, so they never change."""

from __future__ import annotations

from enum import StrEnum, auto


class Kind(StrEnum):
    """The values of `Reason.kind`."""

    STAGED = auto()
    """A change of a member waits for a commit."""
    TOKENS_BLOCKED = auto()
    """A member cannot give some of its tokens away."""
    REPLICAS_CHANGING = auto()
    """A change of the number of replicas is not finished."""
    TOMBSTONES_BLOCKED = auto()
    """Some tombstones are due, but cannot be purged."""
    ALL_PURGING_BLOCKED = auto()
    """A member is down, and may have records of any partition."""
    REMOVAL_UNSETTLED = auto()
    """Members that are down have not confirmed the removal of a member."""
    NOT_ADMITTED = auto()
    """Members that are down have not admitted a member to its new partitions."""
    JUST_STAGED = auto()
    """A request has staged the change of a member."""
    UNSTAGED = auto()
    """A request has discarded the staged change of a member."""
    OTHER = auto()
    """A line that is only shown to people."""


BUSY_LINK = "link"
"""A subject of `Cause.BUSY`."""


class Cause(StrEnum):
    """The causes of errors that our own code treats differently from others of their class."""

    UNKNOWN_MESSAGE = auto()
    """The receiver's release lacks a message. The subject is the name of the message's class."""
    TOO_LATE = auto()
    """The request's deadline seemed to have passed when it arrived."""
    SLOW_LINK = auto()
    """The request has timed out while the replies of other nodes were arriving slowly."""
    BUSY = auto()
    """The node has rejected the request because it has too much work. With the subject `BUSY_LINK`,
    the client's own link to the node has rejected it."""
    ATTEMPT_NOT_FOUND = auto()
    """A quorum knows no earlier attempt of a retried change of a counter, set or map."""
    CROWDED_OUT = auto()
    """A node has dropped a reply in favour of other replies, which have arrived by now. The
    requesting side sets this cause, so it works with every release."""
    KEY_EXISTS = auto()
    """A put with ``if_absent`` has found a value in an ordinary bucket."""
    UNKNOWN_USER = auto()
    """A change names a user who does not exist."""
    TOO_FEW_NODES = auto()
    """Too few nodes wait for a new region."""
    MEMBERS_CHANGING = auto()
    """The members have changed while a region was being added."""
    REGION_UNDECIDED = auto()
    """A joining node names no region of the cluster."""
    NO_NODE_ANSWERED = auto()
    """A client could not connect to any node."""
    UNKNOWN_ADDRESS = auto()
    """A client was asked to use an address that is not in its ring."""
    UNTRUSTED_CERTIFICATE = auto()
    """This side rejects the other side's certificate. If the certificate lacks the host that was
    dialed, the subject is that host."""
    UNKNOWN_AUTHORITY = auto()
    """This side rejects the other side's certificate, because it does not know the issuer."""
    CERTIFICATE_REFUSED = auto()
    """The other side rejects this side's certificate."""
    NAME_UNRESOLVED = auto()
    """The host name of an address does not resolve."""
    CONNECTION_REFUSED = auto()
    """The host or a firewall has refused the connection."""
    NO_REPLY = auto()
    """The host has accepted the connection, but the process sends nothing."""
    HANDSHAKE_FAILED = auto()
    """A process answers at the address, but one side rejects the other's handshake."""
    WRONG_NODE = auto()
    """Another node than the expected one answers at the address. The subject is its name."""
    ADVICE_DIFFERS = auto()
    """The message advises a caller in Python. The subject has two lines: that advice, and its
    replacement for dyn-cli. See `dynamo_py.wire.reasons.advice`."""


class PairProblem(StrEnum):
    """The values of `PairSync.problem_kind`."""

    NONE = ""
    NOT_COMPARED = auto()
    KEYS_DIFFERED = auto()
    BOOTSTRAPPING = auto()
    OTHER = auto()
