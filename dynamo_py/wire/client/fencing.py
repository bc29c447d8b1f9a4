"""Reads and raises the fencing tokens of a whole cluster."""

from __future__ import annotations

from dynamo_py.wire.messages import Counter, Done, Message, Request, message, request
from dynamo_py.wire.rights import ADMIN_ALL, ANY_USER, Rights


@message(141, since=3)
class TokenBound(Message, frozen=True):
    """The answer to `GetTokenBound`."""

    bound: Counter
    """No fencing token that the cluster has issued so far is greater."""


def _whole_bound(user: str, rights: Rights, asked: Message, answer: TokenBound) -> TokenBound:
    # Every backup records the bound, and it reveals nothing about any key.
    return answer


@request(140, needs=ANY_USER, shows=_whole_bound, since=3)
class GetTokenBound(Request[TokenBound], frozen=True):
    """Ask for an upper bound of all fencing tokens. Needs a majority of every partition."""


@request(142, needs=ADMIN_ALL, since=3)
class RaiseTokens(Request[Done], frozen=True):
    """Make all future fencing tokens greater than a value. Needs a majority of every partition.

    Repeating the request changes nothing. After a failure, some partitions may have been raised.
    """

    above: Counter
    force: bool = False
    """Whether to accept a value of 2^52 or more. Values of 2^62 or more are always rejected."""
