"""The parts of the cluster state that describe regions and their number of replicas."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from dynamo_py.config import REPLICAS_MAX
from dynamo_py.wire.messages import Counter, Name

ReplicaCount = Annotated[int, Meta(ge=1, le=REPLICAS_MAX)]


class VersionedCount(NamedTuple):
    """A number of replicas that can change. The greater tuple wins a merge."""

    version: Counter
    """A counter that increases with each change."""
    replicas: ReplicaCount
    """The number of replicas per key."""


class RegionEntry(NamedTuple):
    """The state of one region. Two entries with the same id are merged field by field."""

    id: str
    """The id of the region, which is never reused. The first region of a cluster has an empty id.
    Any other id is the region's name, ``#``, and the number of regions that have had this name."""
    name: Name
    """The name of the region."""
    rank: Counter
    """The number of regions that had been created before this region. The higher rank wins."""
    state: str
    """``filling``, ``active``, ``leaving`` or ``removed``. The later state wins."""
    current: VersionedCount
    """The number of replicas (N) that determines the primaries."""
    target: VersionedCount
    """The N that an operator has asked for. ``current`` moves towards it in steps of one."""
