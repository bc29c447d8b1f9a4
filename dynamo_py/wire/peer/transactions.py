"""The steps of transactions.

One written key of a transaction is its *anchor*, and a single write to that key decides whether the
transaction commits. Before that, the coordinator *holds* (locks) each other key, by storing an
*intent* with the key's new value. docs/design/transactions.md explains the design.
"""

from __future__ import annotations

from typing import Literal

from dynamo_py.wire.client.values import Put
from dynamo_py.wire.messages import Message, NodeId, Request, message, node_request

StepKind = Literal["hold", "decide", "abort", "apply", "drop", "forget", "check"]


@node_request(231, changes_state=True, since=4, fields_before=(22,) * 6)
class CommitStep(Put, frozen=True):
    """One step of a transaction on one key. It is routed, batched and retried like a `Put`.

    The message has all fields of `Put`, and four fields of its own. ``kind`` selects the step:

    - ``hold`` checks that a key is unchanged, and locks it by storing an *intent* with the new
      value.
    - ``decide`` commits the transaction, with one write to its deciding key, the *anchor*.
      ``abort`` records on the anchor that the transaction can never commit.
    - ``apply`` makes a key's intent its new value, and ``drop`` discards the intent. Both unlock
      the key.
    - ``forget`` removes the record of the decision from the anchor, once all keys are unlocked.
    - ``check`` (level 5) tests a key like ``hold``, but does not lock it. If two checks reply with
      the same context, the key has not changed between them.

    An ``apply`` fails with `ConditionFailed` only if the intent has been lost. That happens if the
    home region, or a majority of the key's replicas, has been lost.
    """

    kind: StepKind = "hold"
    """The step, as listed above."""
    writes: bool = False
    """Whether the transaction writes this key."""
    related: tuple[bytes, ...] = ()
    """In a step on the anchor, the routing keys of the other written keys. In a step on any other
    key, the routing key of the anchor."""
    node: bytes = b""
    """For ``hold``, the id of the node that runs the commit."""


@message(233, since=4)
class CommitStatus(Message, frozen=True):
    """The reply to `GetCommitStatus`."""

    is_running: bool
    """Whether the node is still running the commit."""


@node_request(232, changes_state=False, since=4)
class GetCommitStatus(Request[CommitStatus], frozen=True):
    """Ask a node about a commit that has held a key for a while, before aborting that commit."""

    write_id: NodeId
    """The write id of the commit."""
