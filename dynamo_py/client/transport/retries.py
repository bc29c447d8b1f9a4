"""Makes the attempts of a request.

After a retryable error, the request goes to the next node, until its deadline. A retried write
keeps its write id, so that it is applied only once.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field

from dynamo_py.client.problems.races import SHARED_LANE, log_race, log_repeated_change
from dynamo_py.client.routing.attempts import (
    are_final,
    as_attempt,
    concluded,
    is_of_other_cluster,
    more_informative,
)
from dynamo_py.client.routing.detours import return_to_skipped
from dynamo_py.client.routing.distances import Distances
from dynamo_py.client.routing.pacing import WAIT_SHARE_MAX
from dynamo_py.client.timeouts import ATTEMPT_S_MIN, ATTEMPT_SHARE, TIMEOUT_S, Patience
from dynamo_py.client.transport.arbiter_dials import ArbiterDials
from dynamo_py.client.transport.ordering import NodeOrder
from dynamo_py.client.transport.session import ClientSession
from dynamo_py.config import FORGET_AFTER_S, LARGE_VALUE_BYTES
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    QuorumNotMet,
    StorageError,
    WrongState,
    stated_cause,
    with_final_outcome,
)
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.token_bucket import TokenBucket
from dynamo_py.wire.client.values import AskRoom, Get, OverwriteMany, Put
from dynamo_py.wire.client.vitals import ReportProblems
from dynamo_py.wire.key_requests import BULK
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import DECLARED, Message, changes_state
from dynamo_py.wire.reasons.compat import has_cause, is_unknown_message, lacks_everywhere
from dynamo_py.wire.reasons.kinds import BUSY_LINK, Cause

COMMIT_FACTOR = 1.5
"""A commit or a snapshot gets this multiple of that time, because it takes several rounds."""
PAUSE_S = 0.05
"""The average backoff after all nodes have been tried without success. It doubles each round."""
PAUSE_S_MAX = 0.4
"""Upper bound of that backoff, which keeps retrying clients from adding load to failing nodes."""
BUSY_PAUSE_SHARE_MAX = 0.1
"""Maximum average pause after a busy node's rejection, as a share of the timeout."""
QUICK_RETRIES_PER_S = 20
"""Maximum rate at which a client takes rejected requests from a busy node straight to another."""
DETOUR_BYTES_MAX = 512
"""Maximum size of a value that goes to its arbiter through another node while the direct link
drains. If all links share one bottleneck, larger values would refill them in turn."""
UPLOAD_S_MAX = 120.0
"""Maximum timeout to which a `Patience` grows because its write has arrived too late."""
SLOW_LINK_S = Patience(600)
"""Replaces a `Patience` while a node reports a slow link to its replicas. Gradual growth would add
a copy of the records to that link's queue with each attempt."""
PROBE = ReportProblems([])
"""A request without any effect. Unlike the ring, its reply is small enough for any link."""
LATE_ATTEMPT = (
    "an attempt of a write with a long timeout got no reply, and can bring the key back if it"
    " arrives after the key was deleted and purged: keep timeouts below the nodes' forget_after_s,"
    " or ignore this if they already are"
)


@dataclass(slots=True)
class _MissedLinks:
    """The addresses that had no link when one request tried them."""

    count: int = 0
    """The number of such addresses in the current round."""
    skipped: list[str] = field(default_factory=list)
    """The addresses that were still being dialed."""
    awaited: set[str] = field(default_factory=set)
    """The arbiters for whose dials the request has waited."""


class Retrier:
    """Decides how long each attempt may take, when to pause, and when to give up."""

    def __init__(self, session: ClientSession, nodes: NodeOrder) -> None:
        self._session = session
        self._nodes = nodes
        self._dials = ArbiterDials(session, nodes)
        self._router = session.router
        self._runtime = session.runtime
        self._monotonic = session.monotonic
        self._pacing = session.writes.pacing
        self._retry_budget = TokenBucket(QUICK_RETRIES_PER_S, QUICK_RETRIES_PER_S)

    def attempt(
        self,
        address: str,
        message: Message,
        measured: Distances | None,
        now: float,
        timeout_s: float,
        deadline: float,
        attempt: int = 0,
        started: float = 0.0,
    ) -> Awaitable[Message]:
        """Send ``message`` to one node, and return an awaitable for the reply.

        ``attempt`` is the number of earlier attempts that may have been applied. The first of them
        was made at the time ``started``.
        """
        delivery = DECLARED[type(message)].delivery
        until_s = math.inf if type(timeout_s) is Patience else deadline
        if delivery.has_rounds:
            timeout_s *= COMMIT_FACTOR
        wait_s = attempt_s(timeout_s, deadline - now)
        # In a spike, a late reply must not lead to a second coordinator, whose cuts would compete.
        if delivery.shares_cuts and self._pacing.is_taking_many_snapshots():
            wait_s = deadline - now
        if type(message) is not Get and _value_bytes(message) >= LARGE_VALUE_BYTES:
            return self._upload(
                address, message, measured, wait_s, deadline - now, until_s, attempt, started
            )
        sent = as_attempt(message, attempt, now - started) if attempt else message
        if delivery.is_probed and not self._has_only_one_node():
            return self._after_probe(address, sent, wait_s, deadline, until_s)
        answer = self._runtime.answer()
        self._session.request(address, sent, wait_s, now, measured, answer, until_s)
        return answer.wait()

    def _has_only_one_node(self) -> bool:
        """Return whether all changes go to one node, which therefore receives them in order."""
        routing = self._router.routing
        return routing is not None and routing.is_single_node and not routing.has_other_regions

    async def _after_probe(
        self, address: str, message: Message, wait_s: float, deadline: float, until_s: float
    ) -> Message:
        """Make an `attempt` only after the node has shown that it does not hang."""
        await self._ask_first(address, PROBE, wait_s, until_s)
        now, answer = self._monotonic(), self._runtime.answer()
        wait_s = min(wait_s, deadline - now)
        self._session.request(address, message, wait_s, now, None, answer, until_s)
        return await answer.wait()

    async def _upload(
        self,
        address: str,
        message: Message,
        measured: Distances | None,
        wait_s: float,
        left_s: float,
        until_s: float,
        attempt: int,
        started: float,
    ) -> Message:
        """Make an `attempt` with a large value, for which the node has to reserve memory first."""
        await self._ask_first(address, AskRoom(_value_bytes(message)), wait_s, until_s)
        now = self._monotonic()
        answer = self._runtime.answer()
        sent = as_attempt(message, attempt, now - started) if attempt else message
        # The attempt gets all the time, because the value is too large to resend to another node.
        wait_s = min(left_s, until_s - now)
        self._session.request(address, sent, wait_s, now, measured, answer, until_s)
        return await answer.wait()

    async def _ask_first(self, address: str, first: Message, wait_s: float, until_s: float) -> None:
        """Wait until the node has answered ``first``, a request that must precede a write."""
        answer = self._runtime.answer()
        self._session.links.request(address, first, wait_s=wait_s, on_reply=answer, until_s=until_s)
        try:
            await answer.wait()
        except ProtocolError:
            pass  # A node of an older release does not know the request, but accepts the write.
        except DynamoError as error:
            # The write has not been sent yet, so it has certainly not been applied.
            raise with_final_outcome(error, is_write=False) from None

    async def retry(
        self,
        message: Message,
        order: Sequence[str],
        failure: DynamoError,
        started: float,
        timeout_s: float,
        deadline: float,
    ) -> Message:
        """Continue a request whose first attempt, at the first address of ``order``, has failed.

        The request goes to the other addresses in turn. After the last address, it backs off and
        starts another round, in the order that is best by then. If the request's arbiter is still
        being dialed, the request waits briefly, and returns to that node as soon as it has a link.
        """
        session, nodes = self._session, self._nodes
        address, *untried = order
        if untried and session.links.is_new(address):
            untried.insert(1, address)  # The best node is still being dialed, so try it again.
        errors: list[DynamoError] = []  # The errors of this round.
        missed = _MissedLinks()
        most_informative = None
        unknown_attempts = 0  # The attempts that may have been applied.
        backoff, now = Backoff(PAUSE_S, PAUSE_S_MAX), started
        while True:
            timeout_s, deadline = self._extended(message, failure, now, timeout_s, deadline)
            if not _may_succeed_elsewhere(failure, message):
                raise self.concluded(failure, message, unknown_attempts) from failure.__cause__
            errors.append(failure)
            most_informative = more_informative(most_informative, failure)
            unknown_attempts += self._note_outcome(address, message, failure, started, timeout_s)
            may_wait = address not in missed.awaited
            if is_early := may_wait and self._dials.was_too_early(address, message, failure):
                await self._dials.wait(address, timeout_s, deadline)
                missed.awaited.add(address)
                missed.skipped.append(address)
            measured, now = self._router.measured(message), self._monotonic()
            # The last retry of a snapshot may get too little time, which is not the node's fault.
            is_cut_short = DECLARED[type(message)].delivery.shares_cuts and now >= deadline
            if not (is_cut_short or (is_early and session.links.is_connected(address))):
                self._record_failure(address, failure)
            untried = self._around_missing_links(missed, address, untried, now)
            untried = _with_same_node(untried, address, failure, timeout_s)
            if self._must_pause(address, message, failure, now) or not untried or now >= deadline:
                if final := self._final_error(message, errors, most_informative, now - started):
                    raise self.concluded(final, message, unknown_attempts)
                if not await self._back_off(failure, backoff.take_pause_s(), timeout_s, deadline):
                    raise self.concluded(most_informative, message, unknown_attempts)
                errors, missed.count, now = [], 0, self._monotonic()
                untried = list(nodes.order(message, nodes.partition(message), measured, now))
            address = untried.pop(0)
            try:
                reply = await self.attempt(
                    address, message, measured, now, timeout_s, deadline, unknown_attempts, started
                )
            except DynamoError as error:
                failure = error
            else:
                self._note_success(address, message, unknown_attempts)
                return reply

    def _note_success(self, address: str, message: Message, unknown_attempts: int) -> None:
        """Record a retry's reply. Warn if nodes could not recognize a late attempt."""
        self._router.answered(address)
        is_probed = DECLARED[type(message)].delivery.is_probed and not self._has_only_one_node()
        if unknown_attempts and is_probed and changes_state(message):
            log_repeated_change(type(message).__name__)

    def _note_outcome(
        self, address: str, message: Message, failure: DynamoError, started: float, timeout_s: float
    ) -> bool:
        """Return whether a failed attempt may have been applied. Warn if nodes may forget it."""
        if failure.outcome != "unknown":
            return False
        key = message.first_key if isinstance(message, OverwriteMany) else None
        if isinstance(message, Put) and not message.is_decided:
            key = message.key
        if not key:
            return True
        bucket = key.partition(SEPARATOR)[0].decode(errors="replace")
        if self._session.writes.lanes.may_be_shared(started, address):
            log_race(SHARED_LANE, "put", bucket, self._monotonic())
        if timeout_s > FORGET_AFTER_S:  # Nodes drop an attempt only once its timeout has passed.
            log_race(LATE_ATTEMPT, "put", bucket, self._monotonic())
        return True

    def _around_missing_links(
        self, missed: _MissedLinks, address: str, untried: list[str], now: float
    ) -> list[str]:
        """Reorder ``untried`` after a failure at ``address``, by the links that are open now."""
        session = self._session
        if session.needs_dial(address):
            missed.count += 1
            untried = session.detours.after_miss(session.links, untried, missed.count, now)
            if session.links.is_new(address) and address not in missed.skipped:
                missed.skipped.append(address)
        return return_to_skipped(session.links, missed.skipped, untried)

    def _extended(
        self, message: Message, error: DynamoError, sent_s: float, timeout_s: float, deadline: float
    ) -> tuple[float, float]:
        """Return the timeout and the deadline after a failed attempt. Only a `Patience` grows."""
        if type(timeout_s) is not Patience:
            return timeout_s, deadline
        now = self._monotonic()
        is_large = _value_bytes(message) >= LARGE_VALUE_BYTES
        # How long the link's progress has kept the attempt alive.
        extra_s = now - sent_s - (timeout_s if is_large else attempt_s(timeout_s, timeout_s))
        # A node rejects quickly, so a late rejection has spent its whole time behind a transfer.
        if has_cause(error, Cause.CROWDED_OUT) or (isinstance(error, Overloaded) and extra_s > 0):
            return timeout_s, deadline + now - sent_s
        if has_cause(error, Cause.SLOW_LINK):
            if timeout_s < SLOW_LINK_S:
                return SLOW_LINK_S, now + SLOW_LINK_S
        elif timeout_s is SLOW_LINK_S:  # An outage must not be retried for that long.
            call_s = self._session.default_timeout.call_s
            return call_s, now + call_s
        if has_cause(error, Cause.TOO_LATE):
            # An equally short attempt would be rejected again, so allow twice the upload's time.
            longer_s = 2 * max(timeout_s, (now - sent_s) / (1 if is_large else ATTEMPT_SHARE))
            if longer_s <= UPLOAD_S_MAX:
                return Patience(longer_s), now + longer_s
        return timeout_s, deadline + max(0.0, extra_s)

    def _record_failure(self, address: str, error: DynamoError) -> None:
        is_failure = isinstance(error, NodeUnavailable | DeadlineExceeded | StorageError)
        is_failure &= not has_cause(error, Cause.SLOW_LINK)
        if is_failure and not self._session.links.is_new(address):  # It may still be connecting.
            if not self._is_only_slow(address) or isinstance(error, StorageError):
                self._router.failed(address, self._monotonic())
            self._runtime.on_stale_ring()
        self._session.connector.on_failure(error)

    def _is_only_slow(self, address: str) -> bool:
        """Under overload, avoiding a connected node would give its keys a second coordinator."""
        return self._pacing.is_strained and self._session.links.is_connected(address)

    def _must_pause(self, address: str, message: Message, failure: DynamoError, now: float) -> bool:
        """Return whether a busy node's failure ends the round. A rejection slows the store down."""
        if not has_cause(failure, Cause.BUSY):
            is_late = isinstance(failure, DeadlineExceeded) and self._is_only_slow(address)
            return is_late and _is_for_arbiter(message)
        self._pacing.record_rejection()
        # Any other node would pass a request for an arbiter back to the busy node. That detour
        # helps only if the node's link is busy.
        is_link_busy = stated_cause(failure) == (Cause.BUSY, BUSY_LINK)
        may_detour = is_link_busy and _value_bytes(message) <= DETOUR_BYTES_MAX
        return (_is_for_arbiter(message) and not may_detour) or not self._retry_budget.take(now)

    async def _back_off(
        self, last: DynamoError, wanted_s: float, timeout_s: float, deadline: float
    ) -> bool:
        """Pause after a round that has ended with ``last``. Return whether to start another."""
        wanted_s = self._session.connector.pause_s(last, wanted_s)
        if isinstance(last, Overloaded):
            wanted_s = max(wanted_s, last.retry_after)
        if is_busy := has_cause(last, Cause.BUSY):
            wanted_s = min(wanted_s, timeout_s * BUSY_PAUSE_SHARE_MAX)
            # Give up early, because an attempt that is cut off has an unknown outcome.
            if deadline < math.inf:
                deadline -= timeout_s * (1 - WAIT_SHARE_MAX)
        jittered_s = wanted_s * self._runtime.random.uniform(0.5, 1.5)
        # `retry_after` came from another process: it may be negative, or beyond the deadline.
        await self._runtime.sleep(max(0.0, min(deadline - self._monotonic(), jittered_s)))
        if is_busy and not await self._pacing.requeue():
            return False
        return self._monotonic() < deadline

    def _final_error(
        self,
        message: Message,
        errors: Sequence[DynamoError],
        most_informative: DynamoError,
        age_s: float,
    ) -> DynamoError | None:
        """Return the error to raise if a round's ``errors`` show that another round is useless."""
        if self._session.denials and self._is_denied(errors):
            # The credential is no longer valid, for example because the user was removed.
            return self._session.why_no_node(self._session.denials)
        # The cluster was recreated. The delay keeps a caller's own retry loop from spinning.
        if age_s > ATTEMPT_S_MIN and all(map(is_of_other_cluster, errors)):
            return errors[-1]
        too_old = _only_too_old(errors, message)
        if too_old is not None:
            # A node that is still being dialled may run a newer release.
            is_dialing = any(map(self._session.links.is_new, self._router.addresses))
            return None if is_dialing else too_old
        if DECLARED[type(message)].delivery.uses_quota and isinstance(
            most_informative, QuorumNotMet
        ):
            return most_informative  # Each attempt uses quota, so the caller decides on retries.
        # A retry only confirms a change. If no node has the first attempt by now, it is lost.
        if age_s > TIMEOUT_S and all(has_cause(each, Cause.ATTEMPT_NOT_FOUND) for each in errors):
            return most_informative
        return most_informative if are_final(errors) else None

    def _is_denied(self, errors: Sequence[DynamoError]) -> bool:
        """Return whether all nodes reject the credential. A large cluster is only sampled."""
        if self._router.link_limits is None:
            return all(address in self._session.denials for address in self._router.addresses)
        # Only some nodes were dialed. Decide by the majority of this round's attempts.
        unreachable = [error for error in errors if isinstance(error, NodeUnavailable)]
        tried = [address for error in unreachable for address in error.reasons]
        denials_count = sum(address in self._session.denials for address in tried)
        return denials_count > len(errors) / 2

    def concluded(self, error: DynamoError, message: Message, attempts: int) -> DynamoError:
        """Return the error that a request raises, with advice if the nodes are too old for it.

        ``attempts`` is the number of attempts that may have been applied.
        """
        # A node before release 0.4 takes w="everywhere" for an invalid number of replicas.
        if lacks_everywhere(error):
            error = InvalidRequest('w="everywhere" needs release 0.4: upgrade all nodes first')
        needed = DECLARED[type(message)].delivery.if_unknown
        if needed and isinstance(error, ProtocolError) and is_unknown_message(error, type(message)):
            text = f"{needed} on every node: upgrade all nodes first"
            error = WrongState(text, outcome="not_applied")
        error = concluded(error, message, attempts)
        return self._session.connector.explained(error, is_single_node=self._session.is_single_node)


def attempt_s(timeout_s: float, left_s: float) -> float:
    """Return the timeout of an attempt, if ``left_s`` seconds of ``timeout_s`` are left."""
    share_s = timeout_s * ATTEMPT_SHARE
    wait_s = share_s if share_s > ATTEMPT_S_MIN else ATTEMPT_S_MIN  # Faster than `max`.
    return wait_s if wait_s < left_s else left_s


def _with_same_node(
    untried: list[str], address: str, failure: DynamoError, timeout_s: float
) -> list[str]:
    """Add ``address`` to the round again if only a transfer has made its attempt fail."""
    if timeout_s is SLOW_LINK_S:  # Another node would compete for a strong key.
        return [address, *untried]
    return [*untried, address] if has_cause(failure, Cause.CROWDED_OUT) else untried


def _is_for_arbiter(message: Message) -> bool:
    if isinstance(message, Get | Put):
        return message.needs_arbiter or (isinstance(message, Put) and bool(message.data_type))
    return DECLARED[type(message)].delivery.has_rounds


def _is_too_old(error: DynamoError, message: Message) -> bool:
    """Return whether ``error`` means that the node's release is too old to know ``message``."""
    return DECLARED[type(message)].delivery.skips_old_nodes and isinstance(error, ProtocolError)


def _may_succeed_elsewhere(error: DynamoError, message: Message) -> bool:
    """Return whether to send ``message`` to the next node after ``error``."""
    # All nodes count a cut towards the same quota, and two coordinators could not share one.
    if DECLARED[type(message)].delivery.uses_quota and isinstance(error, Overloaded):
        return has_cause(error, Cause.BUSY)
    return error.retryable or _is_too_old(error, message)


def _only_too_old(errors: Sequence[DynamoError], message: Message) -> DynamoError | None:
    """Return one of the errors if every node that could be reached is too old for ``message``."""
    answers = [error for error in errors if not isinstance(error, NodeUnavailable)]
    return answers[0] if answers and all(_is_too_old(each, message) for each in answers) else None


def _value_bytes(message: Message) -> int:
    """Return the number of bytes in ``message`` for which a node may need to reserve memory."""
    if isinstance(message, Put):
        return len(message.value or b"")
    return message.upload_bytes if isinstance(message, BULK) else 0
