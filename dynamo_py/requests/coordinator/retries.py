"""The errors after which a coordinator restarts a request.

Each error is the outcome of one try. Its ``outcome`` says whether that try may have stored the
write, in which case the next try is treated as a retry of the write. If the last allowed try also
ends with such an error, the client sees it as a `NodeUnavailable`.
"""

from __future__ import annotations

from dynamo_py.errors import NodeUnavailable, Outcome

STARTS_MAX = 5
"""Maximum number of times that a coordinator starts one request, unless its key is strong."""


class Retry(NodeUnavailable):
    """The request has to be restarted, by `Coordinator.carry_out` or `StrongRouter.carry_out`."""

    reason: str

    def __init__(self, *, outcome: Outcome | None = None) -> None:
        advice = "try again" if outcome == "not_applied" else "a write may have been applied"
        super().__init__(f"{self.reason}: {advice}", outcome=outcome)


class PlacementChanged(Retry):
    """The key's primaries have changed."""

    reason = "the ring is changing"


class RetryAlone(Retry):
    """The request failed because of other requests in its batch, for example their total size."""

    reason = "the request could not be served together with others"


class BallotNeeded(Retry):
    """This node holds no Paxos ballot for the strong key's partition, or has just lost it."""

    reason = "the coordinator of this key is changing"


class KeyHeld(Retry):
    """A transaction has an intent on the strong key."""

    reason = "a transaction holds this key"


class HomeMoved(Retry):
    """This node's region has started or stopped deciding strong requests."""

    reason = "the home region of strong buckets is moving"


class OtherCoordinator(Retry):
    """Another primary coordinates the strong key, so the request has to go there."""

    def __init__(self, node: bytes, name: str) -> None:
        self.node = node
        self.reason = f"node {name} coordinates this key, but has not answered in time"
        super().__init__(outcome="not_applied")
