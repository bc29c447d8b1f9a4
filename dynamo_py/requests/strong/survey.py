"""Searches other nodes for proposals that a partition's coordinator does not know.

The promises of all primaries do not reveal every proposal. A former primary keeps its proposals
until it has cleaned up, and a future primary inherits proposals during a transfer. Either node may
become a primary later, when the primaries have lost those proposals with a disk. A get that stored
nothing would then be contradicted.

A *survey* takes two steps, and changes nothing on any node:

1. Every member that is not a primary reports its proposals.
2. Every primary reports its proposals again, because it may have inherited some since its promise,
   from a node that has then deleted its own or been removed.

It succeeds if the coordinator has each of these proposals, or a newer record of its key.

A *bounded* survey asks only the partition's holders, in all regions. They all take part in step 2,
and must have the coordinator's roster, which proves that no other member was admitted during
step 1. See docs/design/strong-buckets.md for the argument.

A failed survey is repeated. The repetition starts with the nodes that caused the failure, so a
lasting fault costs one message per try instead of one per member.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.ballots import AskPromise, Promised

ANSWER_S = 5.0
"""Timeout for a member's reply."""
WHOLE_REGION_MAX = 50
"""Maximum size of a region that is surveyed as a whole to avoid depending on other regions.

A bounded survey of two large regions takes about as many requests."""


def holders_digest(view: ClusterView) -> int:
    """Return a digest of the roster and the members, which includes the state of the home."""
    return view.members.digest ^ view.roster.digest


def _should_bound(view: ClusterView, holders: frozenset[bytes]) -> bool:
    """Return whether to ask ``holders`` instead of the whole region. Either choice is safe.

    The *holders* are the members of all regions that may have records of the partition. Asking them
    is cheaper in a large region, but depends on the other regions being reachable.
    """
    local = view.local_nodes.keys()
    home = view.regions.home_state
    # If every member is a holder, asking only the holders saves nothing.
    if len(holders) == len(view.nodes):
        return False
    # Either there is no other region, or the other regions may still have proposals from an earlier
    # home, which only a bounded survey can rule out.
    if not view.remote or home.cleared != home.opened:
        return True
    if local <= holders:  # A bounded survey would ask the whole region anyway.
        return False
    can_ask_whole_region = len(local) <= WHOLE_REGION_MAX and local <= view.up
    return not can_ask_whole_region


class Survey:
    """One search for unknown proposals in one partition."""

    def __init__(
        self,
        proposals: Proposals,
        peers: Peers,
        view: ClusterView,
        partition: int,
        on_end: Callable[[Survey], None],
    ) -> None:
        """``on_end`` receives the finished survey, possibly before `start` returns."""
        self._proposals = proposals
        self._peers = peers
        self._view = view
        self._partition = partition
        self._on_end = on_end
        self._primaries = frozenset(view.route(partition).primaries)
        self._awaited: set[bytes] = set()
        holders = view.holders(partition)
        self.is_bounded = _should_bound(view, holders)
        self._nodes = holders if self.is_bounded else frozenset(view.local_nodes)
        self.failed: set[bytes] = set()
        """The nodes that have made the survey fail."""

    def start(self, failed_before: frozenset[bytes]) -> None:
        """Ask the members. Call it only after all primaries have promised.

        ``failed_before`` is the result of the previous survey under this ballot.
        """
        others = self._nodes - self._primaries
        # A node that is down cannot report its proposals, so the survey fails immediately.
        self.failed.update(others - self._view.up)
        if self.failed:
            self._end()
            return
        # Ask in three stages, each only if the previous stage has passed: the nodes that failed
        # last time, the nodes that are not primaries (step 1), and then step 2.
        ask_others = partial(self._ask, others, then=self._ask_again)
        self._ask(failed_before & self._nodes, then=ask_others)

    def _ask_again(self) -> None:
        nodes = self._nodes if self.is_bounded else self._primaries - {self._view.me}
        self._ask(nodes, then=self._end)

    def _end(self) -> None:
        self._on_end(self)

    def _ask(self, nodes: Collection[bytes], *, then: Callable[[], None]) -> None:
        """Ask ``nodes`` for their proposals. Call ``then`` if all pass, and otherwise end."""
        if not nodes:
            then()
            return
        view, self._awaited = self._view, set(nodes)
        for node in sorted(nodes):
            # A digest of 0 skips the placement check, because another region has its own ring. With
            # ballot 0, the node promises nothing and only reports its proposals.
            digest = view.placement.digest(self._partition) if node in view.local_nodes else 0
            asked = AskPromise(self._partition, digest, 0, view.me)
            on_reply = partial(self._on_reply, node, then)
            self._peers.ask(view, node, asked, wait_s=ANSWER_S, on_reply=on_reply)

    def _on_reply(
        self, node: bytes, then: Callable[[], None], reply: Message | DynamoError
    ) -> None:
        """Judge a node's reply. After the last reply, call ``then``, or end if any node failed."""
        if not (isinstance(reply, Promised) and self._passes(node, reply)):
            self.failed.add(node)
        self._awaited.remove(node)
        if self._awaited:
            return
        if self.failed:
            self._end()
        else:
            then()

    def _passes(self, node: bytes, reply: Promised) -> bool:
        """Return whether a node's reply shows no proposal that the coordinator lacks."""
        # With another list of members or another roster, the node may know of further holders.
        if self.is_bounded and reply.holders_digest != holders_digest(self._view):
            return False
        # A node in another region passes only if it has no proposals at all.
        if node not in self._view.local_nodes:
            return not reply.proposals
        newest = partial(self._proposals.newest, self._partition)
        # A node with more than one page of proposals fails, because only its first page is read.
        return reply.next_start is None and all(
            number_of(record) <= number_of(newest(key)) for key, record in reply.proposals
        )
