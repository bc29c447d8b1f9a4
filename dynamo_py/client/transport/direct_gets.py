"""A *direct get* reads two replicas without a coordinator. It is *hedged* if it reads a third."""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.client.routing.copies import COPIES_S, FirstTwoEqual
from dynamo_py.client.timeouts import Patience
from dynamo_py.client.transport.session import ClientSession
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DeadlineExceeded, DynamoError
from dynamo_py.net.links.latencies import SLOW_S
from dynamo_py.wire.client.values import Fetched, Get, GetCopy, Quorum

PAUSED_S = 0.02
"""If a direct get takes longer than this, a replica is assumed to have stalled. For a while, gets
then query three replicas instead of two."""
_DEFAULT = Quorum()


class DirectGets:
    """The direct gets of one client."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._router = session.router
        self._runtime = session.runtime
        self._monotonic = session.monotonic
        # Without an event loop, a connection with an outstanding reply would have to be closed.
        self._hedges = session.runtime.has_event_loop

    def comparable(
        self, get: Get, partition: int | None, now: float, timeout_s: float
    ) -> Sequence[str]:
        """Return the replicas that ``get`` can read directly, or none if it needs a coordinator.

        If no other gets are in flight, a direct read is much faster (see
        `dynamo_py.requests.coordinator.copies`).
        """
        # A get that names its own quorum, or the ``only`` node to read, needs a coordinator.
        if partition is None or get.quorum != _DEFAULT or get.only is not None:
            return ()
        if type(timeout_s) is Patience:  # The other requests of a bulk call would delay the copies.
            return ()
        copies = self._router.copies(partition, now, may_hedge=self._hedges)
        if len(copies) < 2 or not self._router.compares_copies(get.key):
            return ()
        if self._router.link_limits is not None and not self._has_links(copies):
            return ()
        measured = self._runtime.stats.gets
        # From afar, the get would fall back before its copies arrive, and download the value again.
        is_far = self._session.writes.round_trip_s >= COPIES_S
        if is_far and measured.floor_s(copies[0]) >= COPIES_S:
            return ()
        if now >= measured.next_trial_s:
            # The farther of the two replicas determines the latency. The third replica may be
            # nearer, so measure it occasionally with an extra request.
            farther = max(copies, key=measured.floor_s)
            address = self._router.trial(partition, farther, measured, now)
            if address is not None and address not in copies and not self._session.links.is_full():
                self._session.probe(
                    address, GetCopy(get.key, get.ring, with_record=False), measured, now
                )
        return copies

    def _has_links(self, copies: Sequence[str]) -> bool:
        """Return whether all replicas in ``copies`` have an open link.

        If the first replica has one, dial one missing link in the background, for later gets.
        """
        missing = [address for address in copies if not self._session.links.is_connected(address)]
        if missing and missing[0] != copies[0] and not self._session.links.is_full():
            self._session.links.open(missing[0])
        return not missing

    async def compare_copies(
        self, get: Get, copies: Sequence[str], timeout_s: float, now: float
    ) -> Fetched | None:
        """Read the replicas at ``copies`` directly, and return the result once two of them agree.

        Returns None if the get must fall back to a coordinator. If a replica has stalled recently,
        ``copies`` has three addresses, so that another stall does not delay the get.
        """
        answer = self._runtime.answer()
        measured = self._runtime.stats.gets
        comparison = FirstTwoEqual(len(copies), answer)
        wait_s = min(timeout_s, COPIES_S)
        for at, address in enumerate(copies):
            # Only the second replica sends just a digest, so any two replies include the record.
            asked = GetCopy(get.key, get.ring, at != 1, get.bare)
            self._session.request(
                address, asked, wait_s, now, measured, comparison, now + timeout_s
            )
        try:
            found = await answer.wait()
        except DynamoError as error:
            self._router.prefer_coordinators(now)  # Spare a struggling node the extra requests.
            if isinstance(error, DeadlineExceeded):
                self._router.start_hedging(self._monotonic())
            return None
        if not self._hedges and self._monotonic() - now >= SLOW_S:
            # This get was slow and cannot be hedged, so the next gets will use a coordinator. A far
            # node takes twice as long to coordinate as to return its own replica, so the latency
            # that was just measured would make it look too near.
            measured.discard_slow_floors(copies)
        if comparison.is_busy:
            self._router.prefer_coordinators(now)
        # Any other result means that no two replicas agreed.
        if not isinstance(found, Fetched):
            return None
        ended = self._monotonic()
        if len(found.record or b"") >= LARGE_VALUE_BYTES:
            self._router.stop_hedging()  # Two of three replicas would send the large value.
        elif ended - now >= PAUSED_S:
            self._router.start_hedging(ended)
        if not self._session.delays.noted_from_s:  # The share of delays is one of all requests.
            self._session.note_duration(copies[0], get, now, 0.0)
        return found
