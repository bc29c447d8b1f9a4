"""Groups members into sites, such as datacentres, whose connections may be slow or cut.

A site that is cut off considers all other members down. In plain SWIM, it would spread that opinion
when the connection returns, and healthy neighbours would briefly consider each other down. So a
node believes that a member has failed only if it hears that from its own site or from the member's.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from .config import PERIOD_S_MAX, GossipConfig
from .members import Member


class Sites:
    """The site of each member, as seen by the node ``me``. Without sites, all members are near."""

    def __init__(self, me: bytes, by_node: Mapping[bytes, str]) -> None:
        self._by_node = dict(by_node)
        self._own = by_node.get(me)

    def __bool__(self) -> bool:
        return bool(self._by_node)

    def of(self, node: bytes) -> str | None:
        """Return the site of ``node``, or None if it is unknown."""
        return self._by_node.get(node)

    @property
    def others(self) -> list[str]:
        """The names of the other sites, sorted."""
        return sorted({site for site in self._by_node.values() if site != self._own})

    def is_far(self, node: bytes) -> bool:
        """Return whether ``node`` is known to be at another site."""
        return self._by_node.get(node, self._own) != self._own

    def near(self, members: list[Member]) -> list[Member]:
        """Return the members that are not known to be at another site."""
        return [each for each in members if not self.is_far(each.node)] if self else members

    def far(self, members: list[Member]) -> list[Member]:
        """Return the members at other sites."""
        return [each for each in members if self.is_far(each.node)] if self else []

    def is_hearsay(self, sender: bytes, about: bytes) -> bool:
        """Return whether ``sender`` shares a site with neither this node nor the node ``about``."""
        return about in self._by_node and self.of(sender) not in (self._own, self.of(about))


def far_config(config: GossipConfig) -> GossipConfig:
    """Return the settings for probing and suspecting the members at other sites."""
    period_s = min(config.period_s * config.far_factor, PERIOD_S_MAX)
    return replace(config, period_s=period_s, ack_timeout_s=period_s / 2)
