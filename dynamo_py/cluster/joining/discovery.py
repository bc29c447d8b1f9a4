"""Looks for the other members at their current addresses, their stored addresses and the seeds."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import trio

from dynamo_py.cluster.joining.address_book import AddressBook
from dynamo_py.cluster.joining.certified_address import CertifiedAddress
from dynamo_py.cluster.joining.handshakes import Handshakes
from dynamo_py.cluster.joining.old_removals import OldRemovals
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.removal import Removal
from dynamo_py.cluster.joining.seeds import Seeds, nodes_at
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.on_demand import limits_of_node
from dynamo_py.runtime.observability.log import get_logger

LOOK_UP_S = 5.0
"""Interval between DNS lookups while members are missing."""

log = get_logger("dynamo_py.cluster.joining.discovery")


class Discovery:
    """Tells the links all addresses at which other members might be found."""

    def __init__(
        self,
        seeds: Seeds,
        book: AddressBook,
        ports: Ports,
        links: Links,
        handshakes: Handshakes,
        removal: Removal,
        address: CertifiedAddress,
        old_removals: OldRemovals,
    ) -> None:
        self._seeds = seeds
        self._book = book
        self._ports = ports
        self._links = links
        self._handshakes = handshakes
        self._removal = removal
        self._address = address
        self._old_removals = old_removals
        self._why_rejected = ""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses at which gossip looks for members when no other member is up."""
        return tuple(self._others((*self._seeds.addresses, *self._stored_addresses())))

    @property
    def seeds(self) -> list[str]:
        """The addresses of the seeds, except for this node's own."""
        return list(self._others(self._seeds.addresses))

    def _stored_addresses(self) -> list[str]:
        """Return the addresses in the address book, without the removed nodes."""
        stored = self._book.addresses.items()
        return [address for node, address in stored if not self._removal.is_removed(node)]

    def _without_aliases(self, view: ClusterView) -> tuple[str, ...]:
        """Return the `addresses`, except for the seeds at which a live member has answered.

        Gossip contacts a seed every second unless a member advertises exactly that address. If the
        seed is another name of a member, all nodes would keep a busy link to that member.
        """
        found_at = self._handshakes.last_found_at
        seeds = [each for each in self._seeds.addresses if found_at(each) not in view.up]
        return tuple(self._others((*seeds, *self._stored_addresses())))

    def _others(self, addresses: Iterable[str]) -> dict[str, None]:
        """Return the addresses that are not this node's own, as an ordered set."""
        own = self._ports.own_peer_addresses
        return dict.fromkeys(each for each in addresses if each not in own)

    def on_view(self, view: ClusterView) -> None:
        """Allow links to the members of a view, and store their addresses for the next start.

        `AddressBook` also stores each member's last known protocol level.
        """
        self._keep_links(view)
        self._old_removals.update(view.members)
        self._book.keep(view.peer_addresses)
        # Store `last_levels`, which the members have reported themselves. `NodeView.level` may only
        # be the minimum that the cluster's features imply.
        self._book.keep_levels({n: at for n, at in view.last_levels.items() if n in view.nodes})

    def _keep_links(self, view: ClusterView) -> None:
        """Allow links to the members, the seeds and the stored addresses, and close all others."""
        members = self._others([*view.peer_addresses.values(), *self._stored_addresses()])
        seeds = self._others(self._seeds.addresses)
        kept = members | seeds
        # In a large cluster, the limits make the links open only on demand.
        self._links.keep(members, limits_of_node(len(view.nodes)), spare=seeds)
        # These two keep results by address, and can now discard those of the other addresses.
        self._handshakes.keep(kept)
        self._removal.keep(kept)
        # Links to other regions get more time before they count as overdue or idle.
        self._links.set_far(
            {n.peer_address for n in view.nodes.values() if n.region != view.region}
        )

    async def run(self, membership: Membership) -> None:
        """Resolve host names periodically until cancelled, because their addresses can change.

        The seeds are resolved while any seed fails to resolve or any member is down. This node's
        own host name is resolved if another node has reached it at an IP address instead, to check
        whether the name stands for several nodes.

        Gossip gets the current `addresses`, so that it stops probing past members. Once
        links are opened on demand, seeds at which a live member has answered are left out (see
        `_without_aliases`).
        """
        membership.set_removed(self._old_removals)
        gossip_seeds: tuple[str, ...] | None = None
        omits_aliases = False
        while True:
            if name := self._ports.unverified_name:
                # If the lookup fails, the name stays unverified and is tried again in the next
                # round.
                with suppress(NodeUnavailable):
                    nodes = nodes_at(await self._seeds.look_up(name))
                    self._ports.verify_name(is_shared=len(nodes) > 1)
                    membership.set_addresses(self._ports.published)

            is_any_down = len(membership.view.up) < len(membership.view.nodes)
            has_unresolved_seeds = bool(self._seeds.reasons)
            if has_unresolved_seeds or is_any_down:
                before = self._seeds.addresses
                await self._seeds.refresh()
                if self._seeds.addresses != before:
                    self._keep_links(membership.view)

            omits_aliases |= limits_of_node(len(membership.view.nodes)) is not None
            addresses = self._without_aliases(membership.view) if omits_aliases else self.addresses
            if addresses != gossip_seeds:
                gossip_seeds = addresses
                membership.set_seeds(gossip_seeds)
            self._old_removals.update(membership.view.members)
            await self._certify_address(membership)
            await trio.sleep(LOOK_UP_S)

    async def _certify_address(self, membership: Membership) -> None:
        """Publish a name that DNS or a new certificate has provided, or warn that there is none."""
        before, view = self._ports.published, membership.view
        machines = {each.node: each.machine or each.name for each in view.members.entries}
        self._ports.other_machines = set(machines.values()) - {machines.get(view.me)}
        await self._address.refresh()
        if self._ports.published != before:
            membership.set_addresses(self._ports.published)
        reason = self._address.why_rejected
        if reason and reason != self._why_rejected:
            log.warning("the certificate lacks this node's address", reason=reason)
        self._why_rejected = reason
