"""Opens a snapshot of routing keys, reads it, and releases it. See docs/design/cuts.md.

Every read, even a get of one key, is a `Scan` with the snapshot's id. So no read can take one
of the shortcuts of a `Get`, which all lead to current records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from dynamo_py.client.routing.attempts import more_informative
from dynamo_py.client.routing.requests import TIMEOUT_S, Countdown, Requests, Task, ask_for
from dynamo_py.client.scans.whole_buckets import records_in
from dynamo_py.errors import DynamoError, Overloaded, SnapshotLost, WrongState, with_final_outcome
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.process_id import process_id
from dynamo_py.wire.client.cuts import LEASE_S, OpenSnapshot, ReleaseCut, RenewCut
from dynamo_py.wire.client.values import Fetched, Quorum, Scan, ScanPage
from dynamo_py.wire.messages import Message

CONCURRENT_GETS_MAX = 32
"""Maximum number of keys that one call reads concurrently."""
RETRY_S = 0.1
RETRY_S_MAX = 1.0
"""The longest pause between attempts to open a snapshot doubles from `RETRY_S` to this."""
RENEW_S = LEASE_S / 6
"""The interval between renewals. Several of them can fail before the lease expires."""
RELEASE_S = 2.0
"""Timeout for releasing a snapshot. If the release fails, the lease expires instead."""


class CutReader:
    """One state of the routing keys with some prefixes. Call `open` once, and finally `release`.

    This is a `RequestSender` for scans, which then read the snapshot.
    """

    def __init__(self, requests: Requests, prefixes: Iterable[bytes]) -> None:
        self._requests = requests
        self.default_timeout = requests.default_timeout
        self._prefixes = tuple(prefixes)
        self._stop_renewing: Callable[[], None] | None = None
        self._process = process_id()
        self.id = b""
        """The id that the nodes have given to the snapshot, or empty before it is opened."""
        self.is_released = False

    async def open(self, timeout_s: float, *, may_retry: bool) -> None:
        """Take the snapshot, which lasts for `LEASE_S`. After a failure, nothing needs a release.

        With ``may_retry``, temporary failures are retried until the timeout, and the most
        informative of them is raised.
        """
        left = Countdown(self._requests, timeout_s)
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        pacing = self._requests.writes.pacing
        cause: DynamoError | None = None
        while True:
            try:
                return await self._attempt(left())
            except DynamoError as error:
                # A timeout of the last, short attempt must not hide why the others have failed.
                cause = more_informative(cause, error) if error.retryable else error
                if isinstance(error, Overloaded):
                    pacing.halve_limit()
            if not (may_retry and cause.retryable and left() > RETRY_S):
                raise with_final_outcome(cause, is_write=False)
            # The pause is random, and on average half of its limit. It leaves time for a retry.
            advised_s = 2 * cause.retry_after if isinstance(cause, Overloaded) else 0.0
            await self._requests.pause(min(max(backoff.take_pause_s(), advised_s), left() / 2))
            # Fail only after the pause, because the next waiting call would be rejected too.
            if advised_s > 2 * left() or not await pacing.requeue():
                raise with_final_outcome(cause, is_write=False)

    async def _attempt(self, timeout_s: float) -> None:
        async def take() -> None:
            asked = OpenSnapshot(self._prefixes)
            self.id = (await ask_for(self._requests, asked, timeout_s=timeout_s)).cut

        try:
            # A cancelled caller still needs the id, or the nodes would keep the snapshot.
            await self._requests.runtime.run_to_end(take)
        except BaseException:
            await self.release()  # noqa: ASYNC102 - it shields itself
            raise

    def keep_renewed(self) -> None:
        """Renew the lease in the background until `release`."""
        self._stop_renewing = self._requests.runtime.repeat(self._renew, RENEW_S)

    async def _renew(self) -> float | None:
        await self._send(RenewCut(self.id), TIMEOUT_S)
        return None if self._requests.is_closed else RENEW_S

    async def release(self) -> None:
        """Free the snapshot if it is open, even in a cancelled task. Raises no `DynamoError`."""
        if not self.id or self.is_released:
            return
        self.is_released = True
        if self._process != process_id():  # The parent of this forked process still needs it.
            return
        if self._stop_renewing is not None:
            self._stop_renewing()
        timeout_s = min(RELEASE_S, self.default_timeout.call_s)
        await self._requests.runtime.run_to_end(partial(self._send, ReleaseCut(self.id), timeout_s))

    async def _send(self, message: RenewCut | ReleaseCut, timeout_s: float) -> None:
        with suppress(DynamoError):  # At worst the lease expires, which the next read reports.
            await ask_for(self._requests, message, timeout_s=timeout_s)

    def check_open(self) -> None:
        """Raise `WrongState` before `open`, and `SnapshotLost` after `release`."""
        if not self.id:
            text = "this snapshot is not open: use it in a block, `with store.snapshot(…) as snap:`"
            raise WrongState(text, outcome="not_applied")
        if self.is_released:
            text = "this snapshot has ended: finish all reads and scans inside its `with` block"
            raise SnapshotLost(text, outcome="not_applied")

    async def get(self, key: bytes, timeout_s: float) -> Fetched:
        """Read a routing key. A deleted or expired key has no record."""
        partition, ring = self.partition_of(key), self.ring_digest
        scan = Scan(partition, key, b"", 1, Quorum(), ring, with_records=True, high=key + b"\0")
        page = await self.ask(scan, timeout_s=timeout_s)
        return Fetched(next(iter(records_in(page)), None), page.now_ms, [], False, 0)

    async def get_many(self, keys: Sequence[bytes], left: Countdown) -> dict[bytes, Fetched]:
        """Read routing keys concurrently. The first error ends the call."""
        found: dict[bytes, Fetched] = {}
        waiting = iter(keys)

        async def get_in_turn() -> None:
            for key in waiting:
                found[key] = await self.get(key, left())

        await self.in_parallel(get_in_turn, min(CONCURRENT_GETS_MAX, len(keys)))
        return found

    async def ask(self, message: Message, *, timeout_s: float) -> ScanPage:
        """Read a `Scan` from the snapshot. Raises `SnapshotLost` rather than show another state."""
        assert isinstance(message, Scan), "only a scan can name a snapshot"
        assert message.prefix.startswith(self._prefixes), "the snapshot covers the range"
        self.check_open()
        page = await ask_for(self._requests, replace(message, cut=self.id), timeout_s=timeout_s)
        if page.degraded or not page.is_cut:
            text = "too few replicas still have this snapshot: take a new one, and read again"
            raise SnapshotLost(text, outcome="not_applied")
        return page

    @property
    def partitions(self) -> int:
        """See `RequestSender.partitions`."""
        return self._requests.partitions

    @property
    def ring_digest(self) -> int:
        """See `RequestSender.ring_digest`."""
        return self._requests.ring_digest

    def partition_of(self, key: bytes) -> int:
        """See `RequestSender.partition_of`."""
        return self._requests.partition_of(key)

    def monotonic(self) -> float:
        """See `RequestSender.monotonic`."""
        return self._requests.monotonic()

    def report_failure(self, operation: str, scope: bytes, error: DynamoError) -> None:
        """See `Requests.report_failure`."""
        self._requests.report_failure(operation, scope, error)

    async def in_parallel(self, task: Task, count: int) -> None:
        """See `RequestSender.in_parallel`."""
        await self._requests.in_parallel(task, count)
