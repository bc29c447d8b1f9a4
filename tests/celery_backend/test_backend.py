"""The Celery backend, called as workers call it, with redeliveries and failures at every step."""

from __future__ import annotations

import json
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count
from types import SimpleNamespace

import pytest

from dynamo_py import sync
from dynamo_py.caches import stores
from dynamo_py.celery import chords, results

celery = pytest.importorskip("celery")
Context = pytest.importorskip("celery.app.task").Context

DAY_S = 24 * 3600


@pytest.fixture
def node(monkeypatch):
    with sync.open_node(None) as node:
        monkeypatch.setattr(stores, "_stores", {("memory://",): node.store})
        yield node


@pytest.fixture
def app(node):
    with celery.Celery(broker="memory://", backend="dynamo+memory://") as app:
        app.conf.result_backend_transport_options = {"retry_policy": {"interval_step": 0}}
        yield app


@pytest.fixture
def sent(monkeypatch):
    """The argument of each callback that has been sent."""
    found = []
    monkeypatch.setattr(celery.canvas.Signature, "delay", lambda _, values: found.append(values))
    return found


def finish(app, position, group="g"):
    callback = app.signature("callback", task_id="callback")
    request = Context(id=f"{group}-{position}", group=group, group_index=position, chord=callback)
    app.backend.mark_as_done(request.id, position, request)


def keys(node, bucket="celery"):
    return sorted(node.store.bucket(bucket).scan())


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_result_follows_the_states_until_it_succeeds(app, serializer):
    app.conf.update(result_serializer=serializer, accept_content=[serializer])
    app.conf.result_compression = "zlib"
    assert app.AsyncResult("t").state == "PENDING"
    for state, value in [("PROGRESS", {"at": 1}), ("FAILURE", KeyError("ü")), ("STARTED", None)]:
        app.backend.store_result("t", value, state)
        assert (app.AsyncResult("t").state, repr(app.AsyncResult("t").info)) == (state, repr(value))
    app.backend.mark_as_done("t", 1)
    app.backend.mark_as_started("t")
    assert app.AsyncResult("t").get() == 1
    app.AsyncResult("t").forget()
    assert app.AsyncResult("t").state == "PENDING"


@pytest.mark.parametrize("state", [None, "", 50, 0.5, True, celery.states.state("PROGRESS")])
def test_progress_with_any_state_neither_blocks_nor_replaces_a_success(app, node, state):
    key = app.backend.get_key_for_task("t")
    older = json.dumps({"state": state}) + '\n{"status": null, "result": 0}'
    node.store.bucket("celery").put(key, older.encode())
    app.backend.store_result("t", {"at": 1}, state)
    app.backend.mark_as_done("t", 42)
    app.backend._set_with_state(key, b"{}", state)  # As if Celery's own check had come too early.
    assert app.AsyncResult("t").get() == 42


def test_a_success_wins_over_a_later_concurrent_write(app, node):
    app.backend.mark_as_done("t", 1)
    node.store.bucket("celery").put("celery-task-meta-t", b'{"state":"FAILURE"}\n{}')
    assert app.AsyncResult("t").get() == 1


@pytest.mark.parametrize(
    ("expires", "state"), [(60, "PENDING"), ("60", "PENDING"), (0, "SUCCESS"), (None, "SUCCESS")]
)
def test_results_expire(app, node, expires, state):
    app.conf.update(result_expires=expires, result_failure_expires=3 * DAY_S)
    app.backend.mark_as_done("t", 1)
    app.backend.mark_as_failure("f", KeyError())
    node.advance_clock(2 * DAY_S)
    assert (app.AsyncResult("t").state, app.AsyncResult("f").state) == (state, "FAILURE")


def test_an_expiry_beyond_the_longest_ttl_keeps_the_result(app, monkeypatch):
    monkeypatch.setattr(results, "PIECE_BYTES_MAX", 100)
    app.conf.result_expires = timedelta.max
    app.backend.store_result("t", 0, "\udcff")
    app.backend.mark_as_done("t", "x" * 500)
    assert app.backend.expire(app.backend.get_key_for_task("t"), timedelta.max)
    assert app.AsyncResult("t").get() == "x" * 500


def test_a_large_result_leaves_no_pieces_behind(app, node, monkeypatch):
    monkeypatch.setattr(results, "PIECE_BYTES_MAX", 100)
    app.backend.store_result("t", "x" * 500, "PROGRESS")
    app.backend.mark_as_done("t", list(range(300)))
    assert app.AsyncResult("t").get() == list(range(300))
    assert len(keys(node)) > 10
    app.AsyncResult("t").forget()
    assert keys(node) == []


def test_a_group_can_be_saved_again_and_deleted(app):
    for members in ("a", "ab"):
        app.GroupResult("g", [app.AsyncResult(each) for each in members]).save()
        assert len(app.GroupResult.restore("g")) == len(members)
    app.GroupResult.restore("g").delete()
    assert app.GroupResult.restore("g") is None


def test_a_redelivered_task_neither_hastens_nor_repeats_the_callback(app, node, sent):
    finish(app, 1)
    app.backend.set_chord_size("g", 2)
    finish(app, 1)
    assert sent == []
    finish(app, 0)
    app.backend.set_chord_size("g", 2)  # The task that starts the chord is redelivered too.
    finish(app, 0)
    finish(app, 1)
    assert sent == [[0, 1]]
    assert (len(keys(node)), len(keys(node, "strong/celery"))) == (2, 1)


def test_a_redelivered_task_warns_only_if_the_callback_may_be_lost(app, sent, monkeypatch, caplog):
    for group in "gh":
        app.backend.set_chord_size(group, 1)
    finish(app, 0, "g")
    with monkeypatch.context() as patched:
        patched.setattr(celery.canvas.Signature, "delay", lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            finish(app, 0, "h")
    finish(app, 0, "g")
    finish(app, 0, "h")
    assert sent == [[0]]
    assert [each.args for each in caplog.records if "callback is lost" in each.msg] == [("h",)]


def start(app, size, callback_id="callback"):
    app.backend.apply_chord(("g", []), app.signature("callback", task_id=callback_id))
    app.backend.set_chord_size("g", size)


def fail(app, position):
    callback = app.signature("callback", task_id="callback")
    request = Context(id=f"g-{position}", group="g", group_index=position, chord=callback)
    app.backend.mark_as_failure(request.id, KeyError(), request=request)


@pytest.mark.parametrize(
    ("first_run", "times"),
    [([finish, finish], 2), ([fail, finish], 1), ([fail], 1), ([finish], 1), ([], 1)],
    ids=["succeeded", "failed", "about to fail", "unfinished", "untouched"],
)
def test_a_frozen_chord_that_is_sent_again_calls_back(app, node, sent, first_run, times):
    start(app, 2)
    for position, end in enumerate(first_run):
        end(app, position)
    start(app, 2)
    finish(app, 1)
    finish(app, 0)
    assert sent == [[0, 1]] * times
    assert [key for key in keys(node) if key.startswith("chord")] == []
    assert len(keys(node, "strong/celery")) == 1


@pytest.mark.parametrize(
    ("end", "callback_id", "times"),
    [(finish, "callback", 1), (finish, "another", 2), (fail, "callback", 1)],
)
def test_a_worker_repeats_only_a_failed_or_different_callback(
    app, sent, monkeypatch, end, callback_id, times
):
    start(app, 1)
    end(app, 0)
    app.AsyncResult("callback").forget()
    monkeypatch.setattr(celery.Celery, "current_worker_task", "a task of a chain")
    start(app, 1, callback_id)
    finish(app, 0)
    assert sent == [[0]] * times


@pytest.mark.parametrize(
    ("kind", "refusals", "accepted"),
    [("task", 2, "a"), ("group", 2, "ab"), ("error handler", 2, "b"), ("task", 9, "")],
)
def test_a_refused_message_of_a_chord_is_retried_with_pauses(
    app, monkeypatch, kind, refusals, accepted
):
    if not hasattr(app.amqp, "_retry_publish"):
        pytest.skip("this release of Celery never pauses after a refusal")
    pauses, names, errors = [], [], [BufferError()] * refusals

    def put(channel, queue, message, **options):
        name = message["headers"]["task"]
        if errors and name == (accepted or "a")[-1]:
            raise errors.pop()
        names.append(name)

    monkeypatch.setattr("kombu.transport.memory.Channel._put", put)
    monkeypatch.setattr("kombu.utils.functional.sleep", pauses.append)
    policy = {"max_retries": 3, "interval_start": 1, "interval_step": 0, "interval_max": 1}
    app.conf.task_publish_retry_policy = {**policy, "retry_errors": (BufferError,)}
    handlers = [app.signature("b")] if kind == "error handler" else []
    callback = app.signature("a", task_id="callback", link_error=handlers)
    if kind == "group":
        callback = celery.group(app.signature("a"), app.signature("b"), app=app)
    request = Context(id="t", group="g", group_index=0, chord=callback)
    app.backend.set_chord_size("g", 1)
    if kind == "error handler":
        app.backend.mark_as_failure("t", KeyError(), request=request)
    else:
        app.backend.mark_as_done("t", 1, request)
    assert ("".join(names), sum(pauses)) == (accepted, min(refusals, 3))
    assert app.AsyncResult("callback").failed() == ("a" not in accepted)


@pytest.mark.parametrize("old_state", ["SUCCESS", "FAILURE"])
@pytest.mark.parametrize("first_run", [[], [fail], [finish], [finish, finish]])
def test_a_task_of_an_earlier_run_does_not_count(app, sent, first_run, old_state):
    def send():
        callback = app.signature("callback", task_id="callback")
        app.backend.apply_chord(("g", []), callback)
        app.backend.set_chord_size("g", 2)
        return [Context(id=f"g-{n}", group="g", group_index=n, chord=callback) for n in (0, 1)]

    old = send()
    for position, end in enumerate(first_run):
        end(app, position)
    sent.clear()
    new = send()
    app.backend.on_chord_part_return(old[1], old_state, KeyError("old"))
    for request in new:
        app.backend.mark_as_done(request.id, "new", request)
    assert sent == [["new", "new"]]


def test_a_worker_repeats_a_chord_for_each_run_of_the_chord_around_it(app, sent, monkeypatch):
    monkeypatch.setattr(celery.Celery, "current_worker_task", "a task of a chain")
    for run in (0, 0, 1, 1):
        outer = app.signature("outer", dynamo_chord_run=run)
        callback = app.signature("callback", task_id="callback", chord=outer)
        app.backend.apply_chord(("g", []), callback)
        app.backend.set_chord_size("g", 1)
        app.backend.mark_as_done("t", run, Context(id="t", group="g", chord=callback))
    assert sent == [[0], [1]]


@pytest.mark.parametrize("sizes", [(3, 2), (2, 3), (2,)])
def test_the_size_of_a_nested_group_does_not_hasten_the_callback(app, sent, sizes):
    app.conf.result_chord_join_timeout = 0.01
    first, second, last = (app.AsyncResult(f"g-{position}") for position in range(3))
    members = [app.GroupResult("g", [first, second]), last]
    app.backend.apply_chord(("g", members), app.signature("callback", task_id="callback"))
    for size in sizes:
        app.backend.set_chord_size("g", size)
    for position in range(3):
        finish(app, position)
    assert sent == [[[0, 1], 2]]


def test_a_task_id_that_is_repeated_in_a_nested_group_is_rejected(app):
    twin = app.AsyncResult("twin")
    members = [twin, app.GroupResult("a", [app.GroupResult("b", [twin])])]
    with pytest.raises(celery.exceptions.ChordError, match="have the ID twin"):
        app.backend.apply_chord(("g", members), app.signature("callback"))


def test_celery_decides_what_a_timeout_of_zero_means(app, monkeypatch):
    def wait_for(backend, task_id, timeout, on_interval):
        on_interval()
        return {"status": "SUCCESS"}

    monkeypatch.setattr("celery.backends.base.SyncBackendMixin.wait_for", wait_for)
    assert app.backend.wait_for("t", timeout=0, on_interval=list) == {"status": "SUCCESS"}


def test_a_header_that_repeats_a_task_id_is_rejected_instead_of_hanging(app):
    task = app.signature("a", task_id="twin")
    with pytest.raises(celery.exceptions.ChordError, match=r"2 tasks .* have the ID twin"):
        celery.chord([task, task.clone((1,))], app.signature("b"), app=app).apply_async()


@pytest.fixture
def tiny_shards(monkeypatch):
    for name, value in [("SHARDS_COUNT", 1), ("SHARD_IDS_MAX", 1), ("CHILDREN_COUNT", 2)]:
        monkeypatch.setattr(chords, name, value)


@pytest.mark.usefixtures("tiny_shards")
def test_a_large_chord_has_more_shards_instead_of_larger_ones(app, node, sent):
    app.backend.set_chord_size("g", 7)
    app.backend.add_to_chord("g", app.AsyncResult("g-7"))
    for position in [*range(7), 3]:
        finish(app, position)
    assert (sent, len(keys(node, "strong/celery"))) == ([], 1 + 8)
    finish(app, 7)
    assert (sent, len(keys(node, "strong/celery"))) == ([list(range(8))], 1)


@pytest.mark.usefixtures("tiny_shards")
def test_concurrent_duplicates_send_one_callback(app, sent):
    app.backend.set_chord_size("g", 20)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: finish(app, number // 4), range(80)))
    assert sent == [list(range(20))]


def test_only_one_of_two_workers_that_have_all_results_sends_the_callback(app, sent):
    def overtaken(*arguments):
        del app.backend._values
        values = app.backend._values(*arguments)
        finish(app, 0)
        return values

    app.backend._values = overtaken
    app.backend.set_chord_size("g", 1)
    finish(app, 0)
    assert sent == [[0]]


@pytest.mark.usefixtures("tiny_shards")
@pytest.mark.parametrize("method", ["get", "get_many", "put", "update", "delete_many"])
def test_a_chord_survives_the_loss_of_any_reply(app, sent, monkeypatch, method):
    real, calls_left = getattr(sync.Bucket, method), 0

    def lossy(*arguments, **options):
        nonlocal calls_left
        result = real(*arguments, **options)
        calls_left -= 1
        if calls_left == 0:
            raise sync.NodeUnavailable("the reply was lost", outcome="unknown")
        return result

    monkeypatch.setattr(sync.Bucket, method, lossy)
    for lost in count(1):
        calls_left = lost
        app.backend.set_chord_size(f"g{lost}", 2)
        finish(app, 0, f"g{lost}")
        finish(app, 1, f"g{lost}")
        assert sent == [[0, 1]] * lost
        if calls_left > 0:
            break


def test_a_chord_outlives_the_results_of_its_tasks(app, node, sent):
    app.conf.result_expires = 1
    app.backend.set_chord_size("g", 2)
    finish(app, 0)
    node.advance_clock(DAY_S)
    finish(app, 1)
    assert sent == [[0, 1]]


def test_a_chord_fails_instead_of_omitting_an_expired_result(app, node, sent):
    app.conf.result_chord_expires = 100
    app.backend.set_chord_size("g", 3)
    for position in range(3):
        finish(app, position)
        node.advance_clock(70)
    assert sent == []
    assert "expired" in str(app.AsyncResult("callback").result)


@pytest.mark.parametrize("arrives", [True, False])
def test_a_chord_waits_for_a_result_that_is_not_replicated_yet(app, node, sent, arrives):
    bucket, key = node.store.bucket("celery"), "chord-unlock-g/0/task/g-0"
    app.backend.set_chord_size("g", 2)
    finish(app, 0)
    value = bucket.get(key).one()
    bucket.delete(key)
    app.backend._sleep = lambda _: arrives and bucket.overwrite(key, value)
    finish(app, 1)
    assert sent == [[0, 1]] * arrives
    assert app.AsyncResult("callback").failed() != arrives


@pytest.mark.parametrize(("kind", "attempts"), [(sync.Overloaded, 21), (sync.PermissionDenied, 1)])
def test_only_retryable_errors_are_retried(app, monkeypatch, kind, attempts):
    calls = count()

    def fail(*arguments, **options):
        next(calls)
        raise kind("no", outcome="not_applied")

    monkeypatch.setattr(sync.Bucket, "put", fail)
    with pytest.raises(kind):
        app.backend.mark_as_done("t", 1)
    assert next(calls) == attempts


def test_waiting_for_results_outlasts_temporary_errors_until_its_timeout(app, monkeypatch):
    errors, payload = [], results.TaskResults._payload

    def fail_first(*arguments):
        if errors:
            raise errors.pop()("no", outcome="not_applied")
        return payload(*arguments)

    app.backend.mark_as_done("a", 1)
    monkeypatch.setattr(results.TaskResults, "_payload", fail_first)
    monkeypatch.setattr(app.backend, "_sleep", lambda _: None)
    for kind, timeout in [(sync.DeadlineExceeded, 0.1), (sync.PermissionDenied, None)]:
        errors.append(kind)
        with pytest.raises(kind):
            app.AsyncResult("a").get(timeout=timeout)
    errors += [sync.DeadlineExceeded, sync.NodeUnavailable]
    assert app.AsyncResult("a").get(timeout=DAY_S) == 1
    ended = app.backend.get_many(["a", "b"], interval=0)
    assert next(ended)[0] == "a"
    app.backend.mark_as_done("b", 2)
    errors.append(sync.DeadlineExceeded)
    assert [task_id for task_id, _ in ended] == ["b"]
    assert not errors


def test_get_raises_the_error_of_a_header_task_that_fails_between_two_polls(app, monkeypatch):
    app.backend.set_chord_size("g", 1)
    clock = SimpleNamespace(sleep=lambda _: fail(app, 0))
    monkeypatch.setattr("celery.backends.base.time", clock)
    with pytest.raises(KeyError):
        app.AsyncResult("callback", parent=app.AsyncResult("g-0")).get()
    assert isinstance(app.AsyncResult("callback").result, celery.exceptions.ChordError)


def test_slow_checks_of_parents_are_spaced_out_and_count_towards_the_timeout(app, monkeypatch):
    now_s, checks = [0.0], []

    def advance(seconds):
        now_s[0] += seconds

    def check_parents():
        checks.append(now_s[0])
        advance(2)

    clock = SimpleNamespace(monotonic=lambda: now_s[0], sleep=advance)
    monkeypatch.setattr("dynamo_py.celery.backend.RealClock", clock)
    monkeypatch.setattr("celery.backends.base.time", clock)
    with pytest.raises(celery.exceptions.TimeoutError):
        app.backend.wait_for("t", timeout=25, interval=1, on_interval=check_parents)
    assert checks == [0, 10, 20, 25]


@pytest.mark.parametrize("setting", ["dynamo", "dynamo://", "dynamos://al:secret@[::1]:1,[::1]:2"])
def test_the_password_is_in_neither_the_uri_nor_a_pickle(setting, monkeypatch):
    monkeypatch.setenv("DYN_URL", "dynamos://al:secret@[::1]:1,[::1]:2")
    app = celery.Celery(broker="memory://", backend=setting)
    assert app.backend.as_uri() == "dynamos://al:**@[::1]:1,[::1]:2"
    pickled = pickle.dumps(app.AsyncResult("t"))
    assert b"secret" not in pickled
    assert "secret" in pickle.loads(pickled).backend.as_uri(include_password=True)


def test_a_bad_url_is_a_configuration_error():
    with pytest.raises(celery.exceptions.ImproperlyConfigured, match="result_backend: two slashes"):
        celery.Celery(broker="memory://", backend="dynamo+file://data").backend.as_uri()


@pytest.mark.parametrize("rest", ["h?credential=al:secret", "al:secret,a:b@h", "al:secret;a:b@h"])
def test_a_password_that_celery_cannot_mask_is_rejected(rest):
    with pytest.raises(celery.exceptions.ImproperlyConfigured, match="celery report"):
        celery.Celery(broker="memory://", backend=f"dynamos://{rest}").backend.as_uri()


@pytest.mark.parametrize("rest", ["a,b?credential=file:f", "al:secret%2Ca:b@a,b"])
def test_the_report_of_celery_omits_an_accepted_password(rest):
    app = celery.Celery(broker="memory://", backend=f"dynamos://{rest}")
    assert "secret" not in app.backend.as_uri() + app.bugreport()


@pytest.mark.parametrize("is_group", [False, True])
def test_a_waiting_caller_gets_progress_and_runs_its_callbacks(app, is_group):
    def on_message(meta):
        seen.append(meta["status"])
        app.backend.mark_as_done("t", 1)

    seen = []
    app.backend.store_result("t", {"at": 1}, "PROGRESS")
    result = app.GroupResult("g", [app.AsyncResult("t")]) if is_group else app.AsyncResult("t")
    result.then(lambda _: seen.append("then"))
    assert result.get(timeout=60, interval=0.01, on_message=on_message) == ([1] if is_group else 1)
    assert seen == ["PROGRESS", "SUCCESS", "then"]


def test_a_waiting_caller_gets_the_messages_of_a_nested_group(app):
    def on_message(meta):
        seen.append((meta["task_id"], meta["status"]))
        app.backend.mark_as_done("inner", 2)

    seen = []
    app.backend.mark_as_done("outer", 1)
    app.backend.store_result("inner", None, "PROGRESS")
    nested = app.GroupResult("nested", [app.AsyncResult("inner")])
    result = app.GroupResult("g", [app.AsyncResult("outer"), nested])
    assert result.get(timeout=60, interval=0.01, on_message=on_message) == [1, [2]]
    assert seen == [("inner", "PROGRESS"), ("inner", "SUCCESS"), ("outer", "SUCCESS")]


def test_a_caller_may_wait_without_an_interval(app, monkeypatch):
    def pause(seconds):
        pauses.append(seconds)
        app.backend.mark_as_done("t", 1)

    pauses = []
    monkeypatch.setattr("celery.backends.base.time", SimpleNamespace(sleep=pause))
    assert app.AsyncResult("t").get(timeout=60, interval=None) == 1
    assert pauses == [0.5]


def test_set_replaces_a_success_and_takes_an_expiry(app, node):
    app.backend.mark_as_done("t", 1)
    key = app.backend.get_key_for_task("t")
    app.backend.set(key, b"new", expires=600, max_retries=1)
    assert app.backend.get(key) == b"new"
    assert 0 < node.store.bucket("celery").ttl(key) <= 600


@pytest.mark.parametrize("method", ["get", "join"])
def test_a_group_runs_its_callback_even_if_its_last_task_has_failed(app, method):
    seen = []
    result = app.GroupResult("g", [app.AsyncResult("t")])
    result.then(lambda _: seen.append("then"))
    app.backend.mark_as_failure("t", KeyError("missing"))
    with pytest.raises(KeyError):
        getattr(result, method)(timeout=60)
    assert seen == ["then"]


def test_a_result_can_get_another_expiry_time(app, node, monkeypatch):
    monkeypatch.setattr(results, "PIECE_BYTES_MAX", 50)
    app.backend.mark_as_done("t", 1)
    assert app.backend.expire("celery-task-meta-t", timedelta(days=3))
    node.advance_clock(2 * DAY_S)
    assert app.AsyncResult("t").state == "SUCCESS"
    assert app.backend.expire("celery-task-meta-t", 0)
    assert keys(node) == []


@pytest.mark.parametrize(
    "settings", [{"redis_db": 2}, {"result_backend_transport_options": {"db": 2}}]
)
def test_a_setting_without_effect_gives_a_warning(app, settings):
    app.conf.update(settings)
    with pytest.warns(UserWarning, match="ignores (redis_)?db"):
        app.backend.as_uri()
