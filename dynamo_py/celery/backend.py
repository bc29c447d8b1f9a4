"""Implements Celery's interface for result backends with `TaskResults` and `ChordTracker`.

In Celery, a *chord* is a group of tasks, its *header*, and a *callback* that gets their results
once all have returned. Here, a *part* is the stored result of one such task, and the *shape* is the
order and nesting of the header.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from math import ceil, inf
from typing import Any

try:
    from celery import current_app, states, uuid
    from celery.app.defaults import NAMESPACES
    from celery.backends.base import KeyValueStoreBackend
    from celery.canvas import maybe_signature
    from celery.exceptions import ChordError, ImproperlyConfigured
    from celery.exceptions import TimeoutError as ResultTimeout
    from celery.result import GroupResult, ResultSet, allow_join_result, result_from_tuple
    from celery.utils.log import get_logger
    from kombu.utils.encoding import ensure_bytes
    from kombu.utils.functional import retry_over_time
except ModuleNotFoundError as error:
    raise ImportError("the result backend needs Celery: pip install celery") from error

from dynamo_py.caches.entries import warn_of_ignored
from dynamo_py.caches.stores import breaker_at
from dynamo_py.celery.chords import ChordSummary, ChordTracker
from dynamo_py.celery.results import PIECE_MARGIN_S, TaskResults
from dynamo_py.client.properties import TTL_S_MAX
from dynamo_py.client.urls import parse_url, without_secrets
from dynamo_py.errors import DynamoError, InvalidRequest, SomeFailed
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.wire.client.buckets import STRONG

CHORD_TTL_S_MIN = 7 * 24 * 3600
"""Minimum default TTL of an unfinished chord, which must outlive a short ``result_expires``."""
JOIN_POLL_S = 0.1
"""Delay between attempts to read a chord's results that are still being replicated."""
JOIN_S = 3.0
"""Time limit for those attempts if ``result_chord_join_timeout`` sets none."""
WAIT_RETRY_S = 0.5
"""Pause after a temporary error while a caller waits for results."""
PARENTS_PAUSE_FACTOR = 4
"""A waiting caller pauses its checks of parent tasks for this many times as long as one took."""
RUN_OPTION = "dynamo_chord_run"
"""The option of a callback that names the run to which the tasks of its header belong."""
_TRANSPORT_OPTIONS = ("bucket", "global_keyprefix", "result_chord_ordered", "retry_policy")
_EXPOSED_PASSWORD = re.compile(
    r"(?i:dynamos?)://.*([,;].*@|[?&]credential=(?!(file|cert)(:|%3[Aa]))[^&])"
)
"""Celery masks its settings by itself. It ignores the query, and splits hosts at "," and ";"."""

log = get_logger("dynamo_py.celery.backend")


class ResultBackend(KeyValueStoreBackend):
    """Stores Celery's results in the store at ``url``, by default ``DYN_URL``.

    Celery creates one backend for each thread. They share one store, which opens on first use.
    """

    key_t = str
    is_async = True  # Its only effect is that a finished group runs its callbacks from ``then``.
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        options.setdefault("expires_type", float)  # A setting from the environment is a string.
        super().__init__(app, url=_checked_url(url), **options)
        transport = app.conf.get("result_backend_transport_options") or {}
        _warn_of_ignored_settings(app.conf, transport)
        # It only reconnects. Failing immediately would use up a worker's retries sooner.
        self._breaker = breaker_at(self.url)
        self._bucket_name: str = transport.get("bucket", "celery")
        if self._bucket_name.startswith(STRONG):
            raise ImproperlyConfigured(f"bucket: results need an ordinary bucket, without {STRONG}")
        self._retry_policy = {**self.retry_policy, **transport.get("retry_policy", {})}
        self._ttl_s = self.expires or None
        self._failure_ttl_s = self._ttl_setting("result_failure_expires", self._ttl_s)
        default_chord_ttl_s = max(self._ttl_s, CHORD_TTL_S_MIN) if self._ttl_s else None
        self._chord_ttl_s = self._ttl_setting("result_chord_expires", default_chord_ttl_s)

    def prepare_expires(self, value: Any, type: Any = None) -> Any:
        """Convert an expiry setting to seconds, and limit it to the longest TTL (317 years)."""
        seconds = super().prepare_expires(value, type)
        is_number = isinstance(seconds, int | float)
        return min(seconds, TTL_S_MAX - PIECE_MARGIN_S) if is_number else seconds

    def _ttl_setting(self, name: str, default_s: float | None) -> float | None:
        given = self.app.conf.get(name)
        if given is None:
            return default_s
        return self.prepare_expires(given, float) or None

    def as_uri(self, include_password: bool = False) -> str:
        """Return the store's URL, by default without its password, as in a worker's banner."""
        return str(self.url) if include_password else without_secrets(self.url)

    def __reduce__(self) -> tuple[Any, ...]:
        """Omit the password, because a pickled ``AsyncResult`` travels through the broker."""
        return _unpickled, (self.as_uri(), self.as_uri() == self.url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether a retry can help. The outcome is irrelevant: all calls are idempotent."""
        if isinstance(exc, SomeFailed):
            return all(map(self.exception_safe_to_retry, exc.errors.values()))
        return isinstance(exc, DynamoError) and (exc.retryable or exc.outcome == "unknown")

    def _retried[T](self, call: Callable[[], T], **policy: Any) -> T:
        """Retry a worker's call, because Celery does not run a task again if the backend fails."""

        # kombu calls this after each error, and sleeps for the result. Raising ends the retries.
        def pause_s(error: Exception, intervals: Any, retries: int) -> float:
            if not self.exception_safe_to_retry(error):
                raise error
            log.warning("The result backend will retry: %s", error)
            return float(next(intervals))

        watched = partial(self._breaker.watch, call)
        policy = self._retry_policy | policy
        result: T = retry_over_time(watched, DynamoError, errback=pause_s, **policy)
        return result

    # --- waiting for results ----------------------------------------------------------------------

    def wait_for_pending(
        self, result: Any, *arguments: Any, on_message: Any = None, **options: Any
    ) -> Any:
        """Return a task's result. ``on_message`` gets each new state that a poll finds."""
        if on_message:
            report = self._reporter({result.id}, on_message, options.get("on_interval"))
            timeout_s, poll_s = options.get("timeout"), options.get("interval")
            meta = self.wait_for(result.id, timeout_s, interval=poll_s, on_interval=report)
            on_message(meta)
        return super().wait_for_pending(result, *arguments, **options)

    def iter_native(self, result: Any, *arguments: Any, **options: Any) -> Iterator[Any]:
        """Yield the results of a group as they arrive, and run the callbacks from ``then``."""
        if on_message := options.get("on_message"):
            ids = list(_task_ids(result.results))
            options["on_interval"] = self._reporter(ids, on_message, options.get("on_interval"))
        return self._arrivals(result, *arguments, **options)

    def _arrivals(self, result: Any, *arguments: Any, **options: Any) -> Iterator[Any]:
        pending = {}
        for each in result.results:
            if not isinstance(each, ResultSet):
                pending[each.id] = each
            elif options.get("on_message"):  # Celery would wait for a nested group without it.
                list(self._arrivals(each, *arguments, **options))
        for task_id, meta in super().iter_native(result, *arguments, **options):
            if member := pending.pop(task_id, None):
                member._maybe_set_cache(meta)  # Celery's own backends complete a result this way.
            yield task_id, meta

    def _reporter(
        self,
        task_ids: Iterable[str],
        on_message: Callable[[Any], object],
        on_interval: Callable[[], object] | None,
    ) -> Callable[[], None]:
        """Extend ``on_interval``, so that it passes the progress of tasks to ``on_message``."""
        reported: dict[str, bytes] = {}

        def report() -> None:
            keys = list(map(self.get_key_for_task, task_ids))
            for key, payload in zip(keys, self.mget(keys), strict=True):
                if payload and payload != reported.get(key):
                    reported[key] = payload
                    if (meta := self.decode_result(payload))["status"] not in states.READY_STATES:
                        on_message(meta)
            if on_interval:
                on_interval()

        return report

    def wait_for(
        self, task_id: str, timeout: float | None = None, *arguments: Any, **options: Any
    ) -> Any:
        """Poll until a task has ended. Temporary errors are retried until ``timeout``."""
        started_s = RealClock.monotonic()
        left_s = timeout
        if options.get("interval") is None:
            options.pop("interval", None)  # Use Celery's default, as `get_many` does.
        if check_parents := options.get("on_interval"):
            # The meaning of 0 depends on Celery's release, so Celery applies that timeout itself.
            deadline_s = started_s + timeout if timeout else inf
            options["on_interval"] = _paced(check_parents, deadline_s)
        while True:
            try:
                meta = super().wait_for(task_id, left_s, *arguments, **options)
                if check_parents and meta["status"] in states.PROPAGATE_STATES:
                    # Raise a failed parent's own exception, even if it failed between two polls.
                    check_parents()
                return meta
            except DynamoError as error:
                left_s = self._pause_after(error, started_s, timeout)

    def get_many(
        self, task_ids: Iterable[str], timeout: float | None = None, *arguments: Any, **options: Any
    ) -> Iterator[tuple[str, Any]]:
        """Like `wait_for`, but yield the id and the result of each task as it ends."""
        started_s = RealClock.monotonic()
        left_s, pending = timeout, set(task_ids)
        while True:
            try:
                for task_id, meta in super().get_many(list(pending), left_s, *arguments, **options):
                    pending.discard(task_id)
                    yield task_id, meta
                return
            except DynamoError as error:
                left_s = self._pause_after(error, started_s, timeout)

    def _pause_after(
        self, error: DynamoError, started_s: float, timeout_s: float | None
    ) -> float | None:
        """Pause, and return the rest of ``timeout_s``. Raises ``error`` if the wait has to end."""
        waited_s = RealClock.monotonic() - started_s + WAIT_RETRY_S
        left_s = None if timeout_s is None else timeout_s - waited_s
        if not self.exception_safe_to_retry(error) or (left_s is not None and left_s <= 0):
            raise error
        log.warning("The result backend will retry: %s", error)
        self._sleep(WAIT_RETRY_S)
        return left_s

    # --- results and groups -----------------------------------------------------------------------

    @property
    def _results(self) -> TaskResults:
        return TaskResults(self._breaker.source.get().bucket(self._bucket_name, codec="raw"), uuid)

    def get(self, key: str) -> bytes | None:
        """Return a serialized result or group, or None if there is none."""
        return self._breaker.watch(lambda: self._results.read(key))

    def mget(self, keys: Sequence[str]) -> list[bytes | None]:
        """Like `get`, for many keys."""
        return self._breaker.watch(lambda: self._results.read_many(keys))

    def set(
        self, key: str, value: str | bytes, expires: float | timedelta | None = None, **policy: Any
    ) -> None:
        """Replace any value, even a success. ``policy`` overrides parts of the retry policy."""
        ttl_s = self._ttl_s if expires is None else self.prepare_expires(expires, float) or None
        write = partial(self._results.write, key, ensure_bytes(value), "", ttl_s, force=True)
        self._retried(write, **policy)

    def delete(self, key: str) -> None:
        """Delete a result or a group."""
        self._breaker.watch(lambda: self._results.delete([key]))

    def expire(self, key: str, value: float | timedelta) -> bool:
        """Make a result or a group expire in ``value`` seconds, and return whether it exists."""
        if (ttl_s := self.prepare_expires(value, float)) > 0:
            return self._breaker.watch(lambda: self._results.expire(key, ttl_s))
        exists = self.get(key) is not None
        self.delete(key)
        return exists

    def _store_result(self, *arguments: Any, **options: Any) -> Any:
        return self._retried(partial(super()._store_result, *arguments, **options))

    def _set_with_state(self, key: str, value: str | bytes, state: str) -> None:
        if key.startswith(self.group_keyprefix):  # Celery passes SUCCESS, but a group may change.
            self.set(key, value)
        else:
            ttl_s = self._failure_ttl_s if state == states.FAILURE else self._ttl_s
            self._results.write(key, ensure_bytes(value), state, ttl_s)

    # --- chords -----------------------------------------------------------------------------------

    def apply_chord(self, header_result_args: Any, body: Any, **options: Any) -> None:
        """Start a chord, and save the order and nesting of its header.

        A task's ``group_index`` is not enough: after ``Task.replace``, several can be equal.
        Raises `ChordError` if two tasks of the header have the same ID.
        """
        group_id, members = header_result_args
        members = list(members)
        task_ids = list(_task_ids(members))
        _check_distinct(task_ids)
        chord = self._retried(lambda: self._chord(group_id))
        if self._retried(lambda: self._needs_next_run(chord, body)):
            self._retried(chord.start_next_run)
            self._delete_run(chord, chord.found)
            chord = self._retried(lambda: self._chord(group_id))
        # Each task of the header carries the callback, even through chains, retries and `replace`.
        body.options[RUN_OPTION] = chord.found.run
        shape = self.app.GroupResult(group_id, members).as_tuple()
        self._retried(lambda: self._write_for_chord(chord.key_of("shape"), shape, ""))
        self._retried(lambda: chord.expect_shape(_identity(body), len(task_ids)))

    def _needs_next_run(self, chord: ChordTracker, callback: Any) -> bool:
        """Return whether a chord that is being sent must leave an earlier run behind."""
        found = chord.found
        if not (found.claim or found.has_shape):
            return False
        # A duplicate of any earlier task of a chain makes a worker send the chord again, and no
        # flag tells that worker so. It therefore repeats only a run that has failed.
        if not self.app.current_worker_task:
            return True
        if found.claim:
            is_same = callback.id and _identity(callback) == found.callback_id
            return not is_same or self.get_state(callback.id) in states.PROPAGATE_STATES
        keys = [_part_key(chord, task_id) for task_id in chord.task_ids(found) or ()]
        parts = (self.decode(payload) for payload in self.mget(keys) if payload)
        has_failed = any(part["status"] in states.PROPAGATE_STATES for part in parts)
        return has_failed or found.callback_id not in (None, _identity(callback))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record the number of tasks for which a chord waits."""
        self._retried(lambda: self._chord(group_id).set_size(chord_size))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Make a running chord wait for one more task."""
        self._retried(lambda: self._chord(chord_id).add(str(result.id)))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        """Record the result of a task in a chord's header. After the last one, finish the chord."""
        if not request.id or not request.group:
            return
        chord = self._retried(lambda: self._chord(request.group))
        # The tasks that release 0.5 has sent do not name their run.
        run = _options(request.chord).get(RUN_OPTION, chord.found.run)
        if run != chord.found.run:
            return
        # The chord keeps its own copy, because the task's result may be ignored, or expire first.
        key = _part_key(chord, request.id)
        if chord.found.claim:
            # The claimant deletes that copy only after it has sent the callback.
            if self._retried(lambda: self.get(key)) is not None:
                log.warning(
                    "Another worker has not finished the chord %s. If it has died before sending"
                    " the callback, the callback is lost: send the chord again",
                    request.group,
                )
            return
        part = {"status": state, "result": self.encode_result(result, state)}
        self._retried(lambda: self._write_for_chord(key, part, state))
        summary = self._retried(lambda: chord.mark_returned(str(request.id), request.group_index))
        if summary.is_complete:
            self._finish(chord, summary, maybe_signature(request.chord, app=self.app))

    def _finish(self, chord: ChordTracker, summary: ChordSummary, callback: Any) -> None:
        """Send the callback or mark it as failed, unless another worker does so first.

        The claim comes as late as possible, because the callback is lost if its claimant dies.
        """
        # Only the worker whose claim succeeds may send the callback, or report its failure.
        claim = partial(chord.claim, uuid())
        callback.options.pop(RUN_OPTION, None)
        task_ids = None
        try:
            task_ids = self._retried(lambda: chord.task_ids(summary))
            values = self._retried(lambda: self._values(chord, task_ids, summary.has_shape))
            if not self._retried(lambda: claim(_identity(callback))):
                return
            self._publish(callback.delay, values)
        except Exception as error:
            # Claiming again with the same token succeeds if this worker already holds the claim.
            if not self._retried(lambda: claim(None)):
                return
            log.exception("The chord of the callback %s failed", callback.id)
            if not isinstance(error, ChordError):
                error = _chord_error(f"The callback could not be sent: {error!r}", error)
            self._publish(self.chord_error_from_stack, callback, error)  # Sends the error handlers.
        # This worker holds the claim, so it also deletes the keys of the chord.
        self._delete_run(chord, summary, task_ids)

    def _publish(self, send: Callable[..., object], *arguments: object) -> None:
        """Call ``send``, and pause between the retries of each message that the broker refuses.

        Repeating ``send`` instead would duplicate the accepted messages of a group.
        """
        # Celery's own backends send callbacks through this method, which older releases lack.
        if with_pauses := getattr(self.app.amqp, "_retry_publish", None):
            with_pauses(send, *arguments)
        else:
            send(*arguments)

    def _delete_run(
        self, chord: ChordTracker, summary: ChordSummary, task_ids: list[str] | None = None
    ) -> None:
        """Delete the keys of a run that is over. Pass ``task_ids`` if they have been read."""
        try:
            task_ids = task_ids or chord.task_ids(summary) or []
            keys = [_part_key(chord, task_id) for task_id in task_ids]
            self._results.delete([*keys, chord.key_of("shape")])
            chord.delete_shards(summary)
        except DynamoError as error:
            log.warning("The keys of a finished chord remain until they expire: %s", error)

    def _values(
        self, chord: ChordTracker, task_ids: list[str] | None, has_shape: bool
    ) -> list[Any]:
        """Return the argument of a chord's callback. Raises `ChordError` if a task has failed."""
        if task_ids is None:
            raise ChordError("The chord expired before its last task returned")
        keys = [_part_key(chord, task_id) for task_id in task_ids]
        values = {}
        for task_id, payload in zip(task_ids, self._parts(chord, keys), strict=True):
            part = self.decode_result(payload)
            value = values[task_id] = part["result"]
            if part["status"] in states.PROPAGATE_STATES:
                raise _chord_error(f"Dependency {task_id} raised {value!r}", value)
        if not has_shape:
            return list(values.values())
        return self._in_shape_of_header(chord, values)

    def _in_shape_of_header(self, chord: ChordTracker, values: dict[str, Any]) -> list[Any]:
        """Arrange the results, which are given by task ID, in the header's order and nesting."""

        def nested(result: Any) -> Any:
            if isinstance(result, GroupResult):
                return [nested(member) for member in result.results]
            if result.id in values:
                return values[result.id]
            # The chord has no copy of this result, so read it from the task itself.
            with allow_join_result():
                return result.get(timeout=self.app.conf.result_chord_join_timeout)

        [shape] = self._parts(chord, [chord.key_of("shape")])
        members = result_from_tuple(self.decode(shape), self.app).results
        is_flat = not any(isinstance(member, GroupResult) for member in members)
        # If `add_to_chord` has added tasks, the saved header no longer lists all results.
        if is_flat and {member.id for member in members} != values.keys():
            return list(values.values())
        return [nested(member) for member in members]

    def _parts(self, chord: ChordTracker, keys: list[str]) -> list[bytes | None]:
        """Read a chord's results. Some may still be on their way from another region."""
        parts = dict(zip(keys, self.mget(keys), strict=True))
        polls_left = ceil((self.app.conf.result_chord_join_timeout or JOIN_S) / JOIN_POLL_S)
        while missing := [key for key in keys if parts[key] is None]:
            # A worker that has claimed the callback deletes the results, so stop waiting then.
            if polls_left <= 0 or chord.is_claimed():
                raise ChordError(
                    f"{len(missing)} results of the chord have expired, or were not"
                    " replicated within result_chord_join_timeout"
                )
            polls_left -= 1
            self._sleep(JOIN_POLL_S)
            parts.update(zip(missing, self.mget(missing), strict=True))
        return list(parts.values())

    def _write_for_chord(self, key: str, value: object, state: str) -> None:
        self._results.write(key, ensure_bytes(self.encode(value)), state, self._chord_ttl_s)

    def _chord(self, group_id: str) -> ChordTracker:
        key = self.get_key_for_chord(group_id)
        return ChordTracker(
            self._breaker.source.get(), STRONG + self._bucket_name, key, self._chord_ttl_s
        )


def _warn_of_ignored_settings(settings: Any, transport: Iterable[str]) -> None:
    """Warn of the settings that only the Redis backend would apply."""
    known = f"the transport options are {', '.join(_TRANSPORT_OPTIONS)}"
    warn_of_ignored({*transport} - {*_TRANSPORT_OPTIONS}, known)
    defaults = {f"redis_{name}": option.default for name, option in NAMESPACES["redis"].items()}
    changed = [name for name in defaults if settings.get(name) not in (None, defaults[name])]
    warn_of_ignored(changed, "put the hosts, credential, tls and timeout into result_backend")


def _paced(check_parents: Callable[[], object], deadline_s: float) -> Callable[[], None]:
    """Wrap the check for failed parents that Celery makes after each poll for a result.

    The check reads every unfinished task of a chord's header, one by one. For a large header, that
    would keep the store busy, and overrun the timeout, towards which Celery counts only its pauses.
    """
    due_s = -inf

    def check_if_due() -> None:
        nonlocal due_s
        started_s = RealClock.monotonic()
        if started_s >= min(due_s, deadline_s):
            check_parents()
            ended_s = RealClock.monotonic()
            due_s = ended_s + PARENTS_PAUSE_FACTOR * (ended_s - started_s)
        if started_s >= deadline_s:
            raise ResultTimeout("The operation timed out.")

    return check_if_due


def _check_distinct(task_ids: list[str]) -> None:
    """Reject a repeated task ID, which would count as a redelivery and keep the chord waiting."""
    for task_id, count in Counter(task_ids).items():
        if count > 1:
            raise ChordError(
                f"{count} tasks of the chord's header have the ID {task_id}:"
                " build a new signature for each task, instead of cloning a frozen one"
            )


def _task_ids(members: Iterable[Any]) -> Iterator[str]:
    for member in members:
        if isinstance(member, GroupResult):
            yield from _task_ids(member.results)
        else:
            yield member.id


def _options(signature: Any) -> dict[str, Any]:
    """Return the options of a signature, which may still be the dict from a message, or None."""
    return (signature or {}).get("options") or {}


def _identity(callback: Any) -> str | None:
    """Return the callback's ID, extended by the run of each enclosing chord that was sent again.

    A new run of a chord waits for the chords in its header, so these must call back again too.
    """
    runs, outer = [], callback
    while outer := _options(outer).get("chord"):
        runs.append(_options(outer).get(RUN_OPTION, 0))
    identity: str | None = callback.id
    return f"{identity}/{runs}" if any(runs) else identity


def _part_key(chord: ChordTracker, task_id: str) -> str:
    return chord.key_of(f"task/{task_id}")


def _chord_error(message: str, cause: BaseException) -> Exception:
    error: Exception = ChordError(message)
    error.__cause__ = cause  # Celery passes the cause to the error handlers of a group.
    return error


def _checked_url(url: str | None) -> str:
    """Return the store's URL, by default ``DYN_URL``. Raises `ImproperlyConfigured` if invalid."""
    origin = "result_backend"
    # Celery chooses the backend by the scheme, so a bare scheme means "use DYN_URL".
    if url is None or url == "dynamo://":
        url, origin = os.environ.get("DYN_URL", ""), "DYN_URL"
    if not url:
        raise ImproperlyConfigured('result_backend: write "dynamo://HOST:PORT", or set DYN_URL')
    try:
        parse_url(url, origin)
    except InvalidRequest as error:
        raise ImproperlyConfigured(error.message) from None
    # `celery report` prints the settings, and ``DYN_URL`` is not one of them.
    if origin == "result_backend" and _EXPOSED_PASSWORD.match(url):
        raise ImproperlyConfigured(
            "result_backend: `celery report` could print this password: put USER:PASSWORD@ before"
            " the hosts, and percent-encode ',' (%2C) and ';' (%3B) in it"
        )
    return url


def _unpickled(url: str, is_complete: bool) -> ResultBackend:
    """Return an unpickled result's backend. ``is_complete`` means that no secret was masked."""
    backend = current_app.backend
    if isinstance(backend, ResultBackend) and backend.as_uri() == url:
        return backend
    if not is_complete:
        raise ImproperlyConfigured(f"a pickled result has no password: set result_backend to {url}")
    return ResultBackend(backend.app, url)
