"""Reading and raising the cluster's fencing tokens."""

from __future__ import annotations

from dynamo_py.wire.messages import RECENT_NODE, Counter, Done, Message, Request, message, request
from dynamo_py.wire.rights import ADMIN_ALL, ANY_USER, Rights


@message(141, since=3)
class TokenBound(Message, frozen=True):
    """The reply to `GetTokenBound`."""

    bound: Counter
    """A number that is at least as high as every fencing token that the cluster has issued."""


def _unfiltered(user: str, rights: Rights, asked: Message, answer: TokenBound) -> TokenBound:
    # Every backup records the bound, and it reveals nothing about any key.
    return answer


@request(140, changes_state=False, needs=ANY_USER, shows=_unfiltered, since=3, delivery=RECENT_NODE)
class GetTokenBound(Request[TokenBound], frozen=True):
    """Request an upper bound on all fencing tokens that the cluster has issued.

    A majority of the primaries of every partition must be reachable.
    """


@request(142, changes_state=True, needs=ADMIN_ALL, since=3, delivery=RECENT_NODE)
class RaiseTokens(Request[Done], frozen=True):
    """Ensure that all future fencing tokens are greater than a given value.

    A majority of the primaries of every partition must be reachable. If the request fails, it may
    still have taken effect in some partitions. It is idempotent, and so safe to retry.
    """

    above: Counter
    """The value that all future fencing tokens must exceed."""
    force: bool = False
    """Whether to accept a value of 2^52 or more. Values of 2^62 or more are always rejected."""
