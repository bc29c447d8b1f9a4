"""Implements ``dyn-cli explain``: which nodes should store a key, and what each member holds."""

from __future__ import annotations

from contextlib import suppress

from dynamo_py.background.peer_calls import ask
from dynamo_py.causality import Record, decode_record
from dynamo_py.causality.intents import Intent, entries_in
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.ring import position_of
from dynamo_py.runtime.fan_out import fan_out
from dynamo_py.runtime.observability.printable import printable
from dynamo_py.server.admin.all_members import ANSWER_S
from dynamo_py.server.peers.replica_requests import ANY_PLACEMENT
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.cluster import Explanation, Holding
from dynamo_py.wire.locks import LOCK_PREFIX, decode_claim
from dynamo_py.wire.peer.ballots import AskPromise
from dynamo_py.wire.peer.replicas import ReplicaGet, ReplicaGets, ReplicaRecord


async def explain(
    peers: PeerAsking, view: ClusterView, key: bytes, slow: list[str], now_ms: int
) -> Explanation:
    """Query this region's members for ``key``, and return its placement and their versions.

    ``slow`` lists the stages of the most recent slow request for the key. ``now_ms`` is the time
    used to decide whether a value has expired.
    """
    view.check_open()
    partition = view.partition_of(key)
    primaries = view.preference_list(partition).primaries
    fallbacks = list(view.fallbacks(partition))
    holdings: dict[bytes, Holding] = {}
    undecided: list[str] = []
    strong_records: list[Record] = []

    async def ask_one(node: bytes) -> None:
        request = ReplicaGets([ReplicaGet(partition, key, ANY_PLACEMENT)])
        answer: ReplicaRecord | DynamoError | None  # None stands for a damaged record.
        try:
            found = await ask(peers, view, node, request, wait_s=ANSWER_S)
            answer = found.records[0]
        except DynamoError as error:
            answer = error
        holdings[node] = _holding(view, partition, node, answer, now_ms)
        # For a strong key, also collect the node's record, and whether it has a pending write.
        if is_strong(key) and isinstance(answer, ReplicaRecord):
            if answer.record is not None:
                strong_records.append(decode_record(answer.record))
            with suppress(DynamoError):
                if await _has_proposal(peers, view, node, partition, key):
                    undecided.append(view.name_of(node))

    await fan_out(ask_one, list(view.local_nodes))
    # List each node once: first the primaries, then the fallbacks, and then the others.
    order = dict.fromkeys([*primaries, *fallbacks, *view.local_nodes])
    # The records of a strong key are numbered in the order in which Paxos has chosen them.
    newest = max(strong_records, key=lambda record: record.vector.number, default=Record())
    coordinator = ""
    if is_strong(key):
        coordinator = next((view.name_of(node) for node in primaries if view.is_up(node)), "")
    return Explanation(
        position_of(key),
        partition,
        [view.name_of(node) for node in primaries],
        [view.name_of(node) for node in fallbacks],
        [holdings[node] for node in order if node in holdings],
        slow,
        coordinator,
        sorted(undecided),
        _holder_in(newest, now_ms) if key.startswith(LOCK_PREFIX) else "",
        # Whether an unfinished transaction holds the key.
        any(isinstance(each, Intent) for each in entries_in(newest)),
    )


def _holder_in(newest: Record, now_ms: int) -> str:
    """Return the holder named in the newest replica of a lock, or "" if the lock is free."""
    claims = (decode_claim(each.value) for each in newest.siblings if each.is_value_at(now_ms))
    return next((printable(claim.holder) for claim in claims if claim is not None), "")


async def _has_proposal(
    peers: PeerAsking, view: ClusterView, node: bytes, partition: int, key: bytes
) -> bool:
    """Return whether ``node`` has accepted a Paxos proposal for the key whose outcome is
    unknown."""
    # A page of proposals begins after `start`, so start a little before the key.
    start: bytes | None = key[:-1]
    while start is not None and start < key:
        # With ballot 0, the node promises nothing, and only lists its proposals.
        request = AskPromise(partition, ANY_PLACEMENT, ballot=0, node=view.me, start=start)
        page = await ask(peers, view, node, request, wait_s=ANSWER_S)
        if any(held == key for held, _ in page.proposals):
            return True
        start = page.next_start
    return False


def _holding(
    view: ClusterView,
    partition: int,
    node: bytes,
    answer: ReplicaRecord | DynamoError | None,
    now_ms: int,
) -> Holding:
    """Summarize the data that ``node`` has for the key. ``answer`` is None for a damaged record."""
    role = "fallback" if node in view.ring.owners else "other"
    if view.is_primary(partition, node):
        role = "primary"
    name = view.name_of(node)
    state = view.nodes[node].state
    if not isinstance(answer, ReplicaRecord):
        why = "a damaged record" if answer is None else answer.message
        return Holding(
            name,
            role,
            state,
            answer=why,
            complete=False,
            dots=[],
            siblings=0,
            tombstone=False,
            hinted_for=[],
        )
    record = Record() if answer.record is None else decode_record(answer.record)
    if answer.record is None:
        held = "nothing"
    elif answer.hinted_for:
        held = "hint"
    else:
        held = "record"
    return Holding(
        name,
        role,
        state,
        answer=held,
        complete=answer.complete,
        # A dot identifies the write that has created a sibling.
        dots=[f"{s.dot.boot:016x}.{s.dot.life}:{s.dot.counter}" for s in record.siblings],
        siblings=len(record.siblings),
        tombstone=bool(record.siblings) and not any(s.is_value_at(now_ms) for s in record.siblings),
        hinted_for=[view.name_of(target) for target in answer.hinted_for],
    )
