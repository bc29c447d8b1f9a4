"""The reasons why a coordinator starts a request again.

Each is the outcome of one try. Its ``outcome`` says whether that try may have stored a write, which
then makes the next try a retry. If the last try ends so, the client sees a `NodeUnavailable`.
"""

from __future__ import annotations

from dynamo_py.errors import NodeUnavailable, Outcome

BEGINNINGS_MAX = 5
"""Maximum number of times that a coordinator starts one request."""


class Retry(NodeUnavailable):
    """The request has to be started again, by `Coordinator.carry_out`."""

    reason: str

    def __init__(self, *, outcome: Outcome | None = None) -> None:
        advice = "try again" if outcome == "not_applied" else "a write may have been applied"
        super().__init__(f"{self.reason}: {advice}", outcome=outcome)


class PlacementChanged(Retry):
    """The key's primaries have changed."""

    reason = "the ring is changing"


class RetryAlone(Retry):
    """The request has failed because of others in its batch, for instance by their size."""

    reason = "the request could not be served together with others"


class BallotNeeded(Retry):
    """This node holds no ballot for the strong key's partition, or has just lost it."""

    reason = "the coordinator of this key is changing"


class OtherCoordinator(Retry):
    """Another primary coordinates the strong key, so the request has to go there."""

    def __init__(self, node: bytes, name: str) -> None:
        self.node = node
        self.reason = f"node {name} coordinates this key, but has not answered in time"
        super().__init__(outcome="not_applied")
