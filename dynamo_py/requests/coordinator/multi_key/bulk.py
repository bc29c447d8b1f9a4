"""Bulk deletes, and the parts that all bulk writes share.

A counter, set or map is deleted through its arbiter, because a concurrent change carries the whole
value, and would bring the old contents back.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b

from msgspec.structs import replace

from dynamo_py.causality import (
    Context,
    decode_outline,
    encode_context,
    has_fields,
)
from dynamo_py.causality.data_types import has_data_type
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    Overloaded,
    StorageError,
    without_frames,
)
from dynamo_py.requests.coordinator.batch import Outcomes
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.planning import is_first_primary_up
from dynamo_py.requests.coordinator.put import PutRequest
from dynamo_py.requests.coordinator.retries import Retry
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.values import (
    VALUES_MAX,
    DeleteMany,
    Fetched,
    Get,
    Put,
    Quorum,
    Scan,
    ScanPage,
    Stored,
    StoredMany,
)
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Message

Outcome = Message | DynamoError


def raise_if_refused(outcomes: Iterable[object]) -> None:
    """Raise the first error if every outcome is `Overloaded` or a `StorageError`.

    The client then resends the whole request, possibly to another node, instead of retrying the
    keys one by one.
    """
    first = None
    for outcome in outcomes:
        if not isinstance(outcome, Overloaded | StorageError):
            return
        if first is None:
            first = outcome
    if first is not None:
        raise first


class BulkDeleter:
    """Handles `DeleteMany`, and the deleting scans of clients before 0.7."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._deletes = 0
        """Number of pages of keys deleted so far."""

    async def delete_listed(self, message: DeleteMany, *, deadline: float) -> StoredMany:
        """Delete each key that is unchanged. The failure of one key does not stop the others."""
        if len(message.listed) > VALUES_MAX:
            raise InvalidRequest(f"{len(message.listed)} keys at once: at most {VALUES_MAX}")
        coordinator, outcomes = self._coordinator, Outcomes()
        puts = [message.put_for(each) for each in message.listed]
        alone = list(coordinator.begin(puts, outcomes.take, wait_s=coordinator.left_s(deadline)))
        await outcomes.wait(len(puts) - len(alone))
        if not alone:
            raise_if_refused(outcomes.values())
        alone += [number for number, each in outcomes.items() if isinstance(each, Retry)]

        async def delete_alone(number: int) -> None:
            try:
                outcomes[number] = await coordinator.carry_out(
                    puts[number], deadline=deadline, was_started=number in outcomes
                )
            except DynamoError as error:
                outcomes[number] = without_frames(error)

        if alone:
            await for_each(alone, delete_alone, at_once=VALUES_MAX)
        return stored_many(outcomes[number] for number in range(len(puts)))

    async def delete(self, scan: Scan, page: ScanPage, *, deadline: float) -> ScanPage:
        """Delete the keys in ``page``, and return a page with the keys that were not deleted.

        No keys are deleted in a strong bucket, because each key needs its own consensus decision.
        The same goes for a scan across several buckets, because they can differ in their kind and
        their properties.
        """
        if is_strong(scan.prefix) or SEPARATOR not in scan.prefix:
            return page
        self._deletes += 1
        # Use new write ids, so that deleting the same page again does not look like a retry.
        salt = struct.pack(">QQ", self._coordinator.boot, self._deletes)
        keys = page.keys
        # If the page covers several partitions, each key needs its own partition number.
        view = self._coordinator.view
        partitions = view.partitions_of_keys(keys) if page.further else [scan.partition] * len(keys)
        deletes = put_requests(
            self._coordinator,
            # This delete is only a template. The key, write id and context of each request follow.
            Put(keys[0], None, b"", b"", 0, scan.quorum, scan.ring),
            dict(enumerate(partitions)),
            [(key, None, blake2b(key, digest_size=16, salt=salt).digest()) for key in keys],
            page.contexts,
        )
        # With ``until``, the client has asked to keep later writes.
        typed = set() if scan.until else await self._with_data_types(page, deadline)
        if not self._coordinator.left_s(deadline):  # The page may have keys from after the call.
            raise DeadlineExceeded("the time was up before anything was deleted")
        written = await self._delete_all(deletes, typed, scan, page, deadline)
        failed = [n for n in range(len(keys)) if not isinstance(written[n], Stored)]
        # An expired key was already invisible, so it does not count as deleted. Subtract these keys
        # here, because clients of release 0.3 do not. If the result is negative, the reply's
        # `expired` has the remainder, which the client subtracts.
        deleted = len(keys) - len(failed) - page.expired
        return ScanPage(
            [keys[n] for n in failed],
            page.next_start,
            [page.contexts[n] for n in failed],
            deleted=max(0, deleted),
            degraded=page.degraded,
            expired=max(0, -deleted),
            is_damaged=page.is_damaged,
            further=page.further,
        )

    async def _with_data_types(self, page: ScanPage, deadline: float) -> set[int]:
        """Return the positions of the page's keys that hold a counter, set or map."""
        typed, unknown = set(), []
        for number, key in enumerate(page.keys):
            own = self._coordinator.own_outline(key)
            if has_data_type(own):
                typed.add(number)
            elif encode_context(own.context()) != page.contexts[number]:
                unknown.append(number)  # The scan has found other versions than this node has.
        gets = [Get(page.keys[number], Quorum(), 0) for number in unknown]
        found = await self._coordinator.get_all(gets, deadline=deadline) if gets else []
        return typed | {n for n, each in zip(unknown, found, strict=True) if is_typed(each)}

    async def _delete_all(
        self,
        deletes: Sequence[PutRequest],
        typed: set[int],
        scan: Scan,
        page: ScanPage,
        deadline: float,
    ) -> Outcomes:
        """Run the page's ``deletes``. Those in ``typed`` replace all versions at their arbiter."""
        coordinator, batch, remote = self._coordinator, [], []
        for each in deletes:
            if each.number not in typed:
                batch.append(each)
            elif is_first_primary_up(coordinator.view, each.partition):
                batch.append(replace(each, write=replace(each.write, is_last_alone=True)))
            else:
                remote.append(each)
        written = await self._put_all(batch, deadline)

        async def forward(delete: PutRequest) -> None:
            number, write_id = delete.number, delete.write.write_id
            context = page.contexts[number]
            put = Put(delete.key, None, context, write_id, 0, scan.quorum, 0, replaces_all=True)
            try:
                written[number] = await coordinator.carry_out(put, deadline=deadline)
            except DynamoError as error:
                written[number] = without_frames(error)

        if remote:
            await for_each(remote, forward, at_once=VALUES_MAX)
        return written

    async def _put_all(self, puts: Sequence[PutRequest], deadline: float) -> Outcomes:
        coordinator, written = self._coordinator, Outcomes()
        wait_s = coordinator.left_s(deadline)
        coordinator.puts.begin(coordinator.view, puts, written.take, wait_s=wait_s)
        await written.wait(len(puts))
        return written


def put_requests(
    coordinator: Coordinator,
    put: Put,
    partitions: Mapping[int, int],
    values: Iterable[tuple[bytes, bytes | None, bytes]],
    contexts: Iterable[Context | bytes | None],
) -> list[PutRequest]:
    """Build one request per value, using ``put`` as the template for all other fields.

    ``partitions`` maps the number of each request to its partition. Each item of ``values`` is
    (key, value, write id). A value of None deletes the key.
    """
    view = coordinator.view
    bucket = view.buckets.properties_of_key(put.key)
    # Apply the bucket's defaults only once, and copy the result into every request.
    partition = next(iter(partitions.values()))
    first = coordinator.planner.put_request(view, bucket, 0, partition, put)
    template, quorum = first.write, first.quorum
    retried, expires_ms = template.retried, template.expires_ms
    first_attempt_ms, is_last = template.first_attempt_ms, template.is_last_alone
    return [
        PutRequest(
            number,
            partition,
            key,
            Write(context, data, write_id, retried, expires_ms, first_attempt_ms, is_last),
            quorum,
        )
        for (key, data, write_id), context, (number, partition) in zip(
            values, contexts, partitions.items(), strict=True
        )
    ]


def is_typed(found: Outcome) -> bool:
    """Return whether a get has found a counter, set or map."""
    record = found.record if isinstance(found, Fetched) else None
    return record is not None and has_fields(record) and has_data_type(decode_outline(record))


def stored_many(outcomes: Iterable[Outcome]) -> StoredMany:
    """Build the reply, in which a failed value is None and has its error in a separate list."""
    stored: list[Stored | None] = []
    failures = []
    for outcome in outcomes:
        if isinstance(outcome, Stored):
            stored.append(outcome)
        else:
            assert isinstance(outcome, DynamoError), "a put is answered by nothing else"
            stored.append(None)
            failures.append(to_message(outcome))
    return StoredMany(stored, failures)
