"""Keeps a read-only transaction from starving beside writers.

*Stable* values were all current at one moment during the transaction's call. An attempt that reads
nothing else needs no validation, so it cannot have a conflict. They have two sources:

1. A failed validation finds them if only one key has changed (`validation`).
2. After `VALIDATIONS_BEFORE_SNAPSHOT` failures, or one slow failure, each attempt opens a snapshot.
   It covers whole buckets and stays open while the function runs, because other values may lead
   to other keys.

If a key has no stable value, for example because the snapshot was refused or lost, the attempt
reads its current value. It is then validated as usual.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from dynamo_py.client.isolation.validation import Reads
from dynamo_py.client.routing.requests import TIMEOUT_S, Countdown, Requests
from dynamo_py.client.snapshots.reader import CutReader
from dynamo_py.client.updates.update_queue import UpdateQueues
from dynamo_py.errors import DynamoError, PermissionDenied, SnapshotLost
from dynamo_py.wire.client.cuts import PREFIXES_MAX
from dynamo_py.wire.keys import SEPARATOR

VALIDATIONS_BEFORE_SNAPSHOT = 2
"""Number of failed validations before the first snapshot. Snapshots have a quota, and delay the
replies of all nodes, so one unlucky conflict does not justify one."""
VALIDATING_SHARE_MAX = 1 / 8
"""Fraction of the timeout after which one failed validation is enough. Another slow attempt would
leave the snapshot too little time."""
TIMEOUT_SHARE_MAX = 1 / 2
"""Maximum fraction of the remaining timeout for a request to a snapshot. If the request fails, the
rest is left for ordinary reads."""


class StableReads:
    """The stable values of one transaction. Each run of its function is an ``async with`` block."""

    def __init__(self, requests: Requests, queues: UpdateQueues, left: Countdown) -> None:
        self._requests = requests
        self._queues = queues
        self._left = left
        self._reserved_s = (1 - VALIDATING_SHARE_MAX) * left()
        self._values: Reads = {}
        self._validations = 0
        self._offers = 0
        self._expected: list[bytes] = []
        """The keys of the previous attempt, if it was read-only."""
        self._buckets: set[bytes] = set()
        """The prefixes of the buckets that read-only attempts have used."""
        self._may_read_buckets = True
        self._is_refused = False
        self.failure = ""
        """The message of the last error of a snapshot."""
        self._snapshot: CutReader | None = None
        self._covered: tuple[bytes, ...] = ()
        """The prefixes that the snapshot can still serve."""
        self._unsettled: Collection[bytes] = ()

    def note_validation(self, keys: Collection[bytes]) -> None:
        """Record that an attempt validates ``keys``. Another attempt follows only if that fails."""
        self._validations += 1
        self._expected = sorted(keys)
        buckets = {key[: key.index(SEPARATOR) + 1] for key in keys}
        together = self._buckets | buckets
        self._buckets = together if len(together) <= PREFIXES_MAX else buckets

    def offer(self, values: Reads) -> None:
        """Give the next attempt the stable ``values``, if there are any."""
        self._values = values
        self._offers += bool(values)

    @property
    def retries_immediately(self) -> bool:
        """Whether the next attempt should start without a backoff, because it tries a new way."""
        return self._has_first_offer or self._validations <= VALIDATIONS_BEFORE_SNAPSHOT

    @property
    def _has_first_offer(self) -> bool:
        # If one offer was not enough, the function's keys depend on its values.
        return bool(self._values) and self._offers == 1

    async def __aenter__(self) -> None:
        """Open a snapshot if the attempt needs one, unless the nodes refuse it."""
        if not self._expected:
            return
        is_late = self._left() < self._reserved_s
        is_starving = is_late or self._validations >= VALIDATIONS_BEFORE_SNAPSHOT
        if not is_starving or self._has_first_offer or self._is_refused:
            return
        try:
            await self._open()
        except DynamoError as error:
            self.failure = error.message
            self._is_refused = not (error.retryable or isinstance(error, SnapshotLost))

    async def _open(self) -> None:
        prefixes = tuple(sorted(self._buckets) if self._may_read_buckets else self._expected)
        snapshot = CutReader(self._requests, prefixes)
        self._unsettled = self._requests.writes.unsettled.copy()
        try:
            await snapshot.open(self._timeout_s(), may_retry=False)
        except PermissionDenied:
            if not self._may_read_buckets:
                raise
            # The user's rights cover only part of a bucket, so ask for just the known keys.
            self._may_read_buckets = False
        else:
            # Offered values belong to another moment, so they must not mix with the snapshot's.
            self._snapshot, self._covered, self._values = snapshot, prefixes, {}
            return
        await self._open()

    async def __aexit__(self, *error: object) -> None:
        """Forget the values, and release the snapshot."""
        snapshot, self._snapshot = self._snapshot, None
        self._values, self._expected = {}, []
        if snapshot is not None:
            await snapshot.release()  # noqa: ASYNC102 - it runs to its end

    async def get(self, keys: Sequence[bytes]) -> Reads:
        """Return the stable values of those ``keys`` that have one."""
        # A task that outlives its attempt must not add to the values of the next attempt.
        values, snapshot = self._values, self._snapshot
        if snapshot is not None:
            # The first read also fetches the previous attempt's keys, which saves round trips.
            wanted, self._expected = {*keys, *self._expected} - values.keys(), []
            if readable := sorted(filter(self._is_in_snapshot, wanted)):
                left = Countdown(self._requests, self._timeout_s())
                try:
                    values.update(await snapshot.get_many(readable, left))
                except DynamoError as error:
                    self._covered, self.failure = (), error.message
        return {key: values[key] for key in keys if key in values}

    def _is_in_snapshot(self, key: bytes) -> bool:
        # If this store's write has an unknown outcome, a read has to settle it, as only a get does.
        is_open_write = key in self._unsettled or self._queues.abandoned_write(key) is not None
        return key.startswith(self._covered) and not is_open_write

    def _timeout_s(self) -> float:
        return min(self._left() * TIMEOUT_SHARE_MAX, TIMEOUT_S)
