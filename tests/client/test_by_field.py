"""With ``resolver="fields"``, concurrent changes of different fields all survive."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import uuid
from typing import Annotated

import pytest
import trio

from dynamo_py import UNCHANGED, ConditionFailed, InvalidRequest, PermissionDenied, SiblingsFound
from dynamo_py.causality import decode_record, field_merge
from dynamo_py.client.updates.by_field import computed
from dynamo_py.client.values.set_order import with_sorted_sets
from dynamo_py.client.values.shapes import shape_of
from dynamo_py.server.http.console.objects import _plain_values, dot_text
from dynamo_py.storage.replica.index.fields import MERGED_VALUES_MAX
from dynamo_py.testing import Simulation

pydantic = pytest.importorskip("pydantic")

BASE = {"a": 5, "b": 5, "c": 5}


@dataclasses.dataclass
class Task:
    title: str
    state: str = "open"
    tags: set[int] = dataclasses.field(default_factory=set)
    token: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


def on_one_node(test):
    """Run ``async def test(store, objects, ...)``, whose key ``k`` starts as `BASE`."""

    @functools.wraps(test)
    def run(**arguments):
        async def main(sim):
            objects = sim.store.bucket("b", codec="json", resolver="fields")
            await objects.put("k", BASE)
            await test(sim.store, objects, **arguments)

        Simulation(seed=1, nodes=1, partitions=4).run(main)

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[2:])
    return run


async def save_concurrently(bucket, *values):
    context = (await bucket.get("k")).context.to_bytes()
    for value in values:
        await bucket.put("k", value, context=context)


async def value_in(bucket):
    return (await bucket.get("k")).one()


@pytest.mark.parametrize("is_property", [False, True])
@on_one_node
async def test_every_read_returns_the_merged_value(store, objects, is_property):
    await store.admin.set_bucket("b", codec="json", index="a")
    if is_property:
        await store.admin.set_bucket("b", resolver="fields")
        objects = store.bucket("b")
    await save_concurrently(objects, {"a": 1, "b": 9}, BASE | {"b": 2})
    await trio.sleep(5)
    found = [await objects.get("k"), (await objects.get_many(["k", "other"]))["k"]]
    for results in (objects.scan(values=True), objects.find("a", 1), objects.changes(follow=False)):
        found += [each async for each in results]
    assert [each.one() for each in found] == [{"a": 1, "b": 2}] * 5
    assert [each async for each in objects.find("a", 5)] == []
    assert (await objects.update("k", lambda v: v | {"d": 1})).value == {"a": 1, "b": 2, "d": 1}
    assert len((await objects.get("k")).siblings) == 1


WRITES = {
    "blind put": lambda b: b.put("k", BASE),
    "if_absent": lambda b: b.put("k", BASE, if_absent=True),
    "overwrite": lambda b: b.overwrite("k", BASE),
    "update": lambda b: b.update("k", lambda _: BASE),
}


@pytest.mark.parametrize("write", WRITES)
@on_one_node
async def test_the_result_of_a_write_is_a_context_for_the_next_change(store, objects, write):
    await objects.delete("k")
    done = await WRITES[write](objects)
    await objects.update("k", lambda v: v | {"a": 1})
    done = await objects.put("k", BASE | {"b": 2}, context=done)
    await objects.update("k", lambda v: v | {"b": 1})
    await objects.put("k", BASE | {"b": 2, "c": 3}, context=done)
    assert await value_in(objects) == {"a": 1, "b": 1, "c": 3}


@on_one_node
async def test_combined_updates_record_all_their_changes(store, objects):
    form, plain = await objects.get("k"), store.bucket("b", codec="json")
    async with trio.open_nursery() as nursery:
        for change in (lambda v: v | {"a": 1}, lambda v: UNCHANGED, lambda v: v | {"b": 2}) * 2:
            nursery.start_soon(plain.update, "k", change, "fields")
    await objects.put("k", BASE | {"c": 3}, context=form)
    assert await value_in(objects) == {"a": 1, "b": 2, "c": 3}


@on_one_node
async def test_a_write_without_the_resolver_changes_every_field(store, objects):
    form, plain = await objects.get("k"), store.bucket("b", codec="json")
    await objects.put("k", BASE | {"a": 1, "new": 1}, context=form)
    await plain.put("k", {"a": 5, "b": 5}, context=form)
    await objects.put("k", BASE | {"b": 2}, context=form)
    assert await value_in(objects) == {"a": 5, "b": 2}


@on_one_node
async def test_an_ordinary_context_works_while_its_version_is_stored(store, objects):
    form, ordinary = await objects.get("k"), await store.bucket("b").get("k")
    await objects.put("k", BASE | {"a": 1}, context=ordinary)
    await objects.put("k", BASE | {"b": 2}, context=form)
    assert await value_in(objects) == {"a": 1, "b": 2, "c": 5}


@on_one_node
async def test_an_edit_survives_a_delete_but_revives_nothing_in_a_new_object(store, objects):
    form = await objects.get("k")
    await objects.delete("k", context=form)
    await objects.put("k", BASE | {"a": 1}, context=form)
    assert await value_in(objects) == BASE | {"a": 1}
    await objects.delete("k")
    await save_concurrently(objects, {"x": 1}, {"y": 1})
    await objects.put("k", BASE | {"b": 2}, context=form)
    assert await value_in(objects) == {"x": 1, "y": 1, "b": 2}


@on_one_node
async def test_expire_changes_no_field(store, objects):
    await save_concurrently(objects, BASE | {"a": 1}, BASE | {"b": 2})
    await objects.expire("k", 5)
    assert (await objects.update("k", lambda v: v)).value == {"a": 1, "b": 2, "c": 5}
    await trio.sleep(6)
    assert not await objects.get("k")


@on_one_node
async def test_defaults_unknown_fields_and_the_order_of_sets_are_not_changes(store, objects):
    tasks = store.bucket("b", model=Task, resolver="fields")
    await objects.overwrite("k", {"title": "old", "tags": [0, 8], "extra": 1, "gone": 1})
    form = await tasks.get("k")
    other = {"title": "old", "tags": [1], "state": "done", "token": "t", "extra": 2}
    await objects.update("k", lambda _: other)
    task = form.one()
    first, second = task.tags  # Their hashes collide, so the set keeps their order.
    task = dataclasses.replace(task, title="new", tags={second, first})
    await tasks.put("k", task, context=form)
    await tasks.update("k", lambda task: task)
    assert await value_in(objects) == other | {"title": "new"}


def test_only_the_sets_of_a_model_are_sorted():
    shape = shape_of(dict[str, tuple[list[frozenset[int]], set[int] | None]])
    document = {"a": [[[4, 3], [2, 1]], [6, 5]]}
    assert with_sorted_sets([shape], document) == {"a": [[[3, 4], [1, 2]], [5, 6]]}


@on_one_node
async def test_concurrent_creations_keep_the_fields_that_each_has_set(store, objects):
    tasks = store.bucket("tasks", model=Task, resolver="fields")
    await save_concurrently(tasks, Task("x", "done"), Task("y", tags={1}, token="t"))
    assert await value_in(tasks) == Task("y", "done", {1}, "t")


class Span(pydantic.BaseModel):
    a: int
    b: int

    @pydantic.computed_field
    def length(self) -> int:
        return self.b - self.a

    @pydantic.model_validator(mode="after")
    def check(self):
        assert self.a <= self.b
        return self


@on_one_node
async def test_a_combination_that_the_model_rejects_stays_a_conflict(store, objects):
    spans = store.bucket("b", model=Span, resolver="fields")
    await save_concurrently(spans, Span(a=0, b=5), Span(a=5, b=9))
    assert (await value_in(spans)).length == 9
    await save_concurrently(spans, Span(a=7, b=9), Span(a=0, b=2))
    with pytest.raises(SiblingsFound):
        await value_in(spans)
    with pytest.raises(InvalidRequest, match="overwrite"):
        await save_concurrently(spans, Span(a=0, b=2))
    await spans.update("k", lambda span: span, "last_write_wins")
    assert await value_in(spans) == Span(a=0, b=2)


class ClosedSpan(Span, extra="forbid"):
    pass


class Booking(pydantic.BaseModel):
    span: Span


@pytest.mark.parametrize("call", ["find", "overwrite", "update"])
@pytest.mark.parametrize(
    ("value", "resolver", "warnings"),
    [
        (Span(a=0, b=1), "fields", 1),
        (Span(a=0, b=1), None, 0),
        (ClosedSpan(a=0, b=1), "fields", 0),  # It does not store its computed field.
        (Booking(span=Span(a=0, b=1)), "fields", 0),  # A nested object is merged as a whole.
    ],
)
@on_one_node
async def test_a_model_with_a_computed_field_warns_once_if_values_merge_by_field(
    store, objects, call, value, resolver, warnings, caplog
):
    computed._warn_once.cache_clear()
    for name in ("spans", "spans", "others"):
        await store.bucket(name, codec="json").ensure_index("a")
        model = Annotated[type(value), []] if name == "spans" else type(value)  # It has no hash.
        spans = store.bucket(name, model=model, resolver=resolver)
        if call == "find":
            assert not [each async for each in spans.find("a", 1)]
        elif call == "overwrite":
            await spans.overwrite("k", value)
        else:
            await spans.update("k", lambda _: value)
    assert caplog.text.count("computed field") == warnings


@dataclasses.dataclass
class OldFile:
    head: bytes
    tail: bytes


@dataclasses.dataclass
class NewFile(OldFile):
    url: pydantic.HttpUrl | None = None


@on_one_node
async def test_siblings_in_different_stored_forms_keep_their_bytes(store, objects):
    old, new = (store.bucket("b", model=each, resolver="fields") for each in (OldFile, NewFile))
    await old.overwrite("k", OldFile(b"aaaa", b"aaaa"))
    form = await new.get("k")
    await old.update("k", lambda _: OldFile(b"head", b"aaaa"))
    await new.put("k", NewFile(b"aaaa", b"tail"), context=form)
    assert await value_in(old) == OldFile(b"head", b"tail")
    await old.update("k", lambda file: file)
    assert await value_in(new) == NewFile(b"head", b"tail")


@on_one_node
async def test_only_json_objects_are_merged(store, objects):
    await save_concurrently(objects, [1], BASE)
    assert (await objects.get("k")).values == ([1], BASE)
    await objects.counter("n").add(2)
    assert await objects.counter("n").value() == 2
    for name, codec in (("b", "cbor"), ("strong/b", "json")):
        with pytest.raises(InvalidRequest):
            store.bucket(name, codec=codec, resolver="fields")
        with pytest.raises(InvalidRequest):
            await store.admin.set_bucket(name, codec=codec, resolver="fields")


@on_one_node
async def test_an_edit_lasts_as_long_as_the_merged_value(store, objects):
    form = await objects.get("k")
    await objects.put("k", {"a": 1, "b": 5}, context=form, ttl=10)
    await trio.sleep(5)
    await objects.put("k", BASE | {"b": 2}, context=form, ttl=10)
    await trio.sleep(7)
    assert await value_in(objects) == {"a": 1, "b": 2}
    assert [each.one() async for each in objects.scan(values=True)] == [{"a": 1, "b": 2}]
    await objects.expire("k", 30)
    await trio.sleep(20)
    assert (await objects.update("k", lambda v: v, ttl=1)).value == {"a": 1, "b": 2}
    await trio.sleep(2)
    await objects.put("k", BASE, context=form)
    assert await value_in(objects) == BASE, "an expired value came back"


@pytest.mark.parametrize("write", WRITES)
@on_one_node
async def test_a_stale_form_revives_no_field_of_a_deleted_object(store, objects, write):
    form = await objects.overwrite("k", BASE | {"secret": 1})
    await objects.delete("k")
    await WRITES[write](objects)
    await objects.put("k", BASE | {"secret": 1, "a": 1}, context=form)
    assert await value_in(objects) == BASE | {"a": 1}


@dataclasses.dataclass
class OldNote:
    a: int


@dataclasses.dataclass
class NewNote(OldNote):
    state: str = "open"


class PydanticNote(pydantic.BaseModel):
    a: int
    state: str = "open"


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize(
    ("reader", "writer"),
    [(OldNote, OldNote), (NewNote, OldNote), (OldNote, NewNote), (OldNote, PydanticNote)],
)
@on_one_node
async def test_a_form_keeps_a_field_that_one_of_its_models_lacks(
    store, objects, reader, writer, is_concurrent
):
    reading, writing = (store.bucket("b", model=m, resolver="fields") for m in (reader, writer))
    await objects.overwrite("k", {"a": 0} if is_concurrent else {"a": 0, "state": "ok"})
    form = await reading.get("k")
    if is_concurrent:
        await objects.update("k", lambda v: v | {"state": "ok"})
    for a in (1, 2):
        form = await writing.put("k", writer(a=a), context=form)
        assert await value_in(objects) == {"a": a, "state": "ok"}


@on_one_node
async def test_a_write_stores_the_defaults_that_the_stored_value_lacked(store, objects):
    await objects.overwrite("k", {"a": 0})
    await store.bucket("b", model=NewNote).update("k", lambda note: note)
    assert await value_in(objects) == {"a": 0, "state": "open"}
    await objects.overwrite("k", [{"a": 0, "unknown": 1}])
    await store.bucket("b", model=list[NewNote]).update("k", lambda notes: notes)
    assert await value_in(objects) == [{"a": 0, "state": "open", "unknown": 1}]


@on_one_node
async def test_an_edit_outlives_its_own_ttl_while_another_form_keeps_saving(store, objects):
    form = await objects.get("k")
    await objects.put("k", {"a": 1, "b": 5}, context=form, ttl=10)
    for b in range(4):
        await trio.sleep(6)
        form = await objects.put("k", BASE | {"b": b}, context=form, ttl=10)
        assert await value_in(objects) == {"a": 1, "b": b}
    await objects.expire("k", 1)
    await trio.sleep(2)
    assert not await objects.get("k")
    await objects.put("k", BASE, context=form)
    assert await value_in(objects) == BASE, "an expired value came back"


@pytest.mark.parametrize("text", [b"0.1000000000000000000000000000000%d", b"[%de999]"])
@on_one_node
async def test_a_number_is_compared_as_precisely_as_its_codec_reads_it(store, objects, text):
    raw, stored = store.bucket("b", resolver="fields"), b'{"a":' + text + b',"b":%d}'
    await raw.overwrite("k", stored % (2, 0))
    rounded = await objects.get("k")
    await save_concurrently(raw, stored % (1, 0), stored % (2, 1))
    assert await value_in(raw) == stored % (1, 1)
    if rounded.one()["a"] == 0.1:
        await objects.put("k", rounded.one() | {"b": 2}, context=rounded)
        assert await value_in(raw) == stored % (1, 2)


@dataclasses.dataclass
class Page:
    note: OldNote
    notes: list[OldNote]


@on_one_node
async def test_a_form_keeps_the_unknown_fields_of_nested_objects(store, objects):
    pages, note = store.bucket("b", model=Page, resolver="fields"), {"a": 0, "state": "ok"}
    await objects.overwrite("k", {"note": note, "notes": [note]})
    form = await pages.get("k")
    for a in (1, 2):
        form = await pages.put("k", Page(OldNote(a), [OldNote(0)]), context=form)
        assert await value_in(objects) == {"note": note | {"a": a}, "notes": [note]}


@on_one_node
async def test_a_put_that_may_not_read_the_unknown_fields_is_rejected(store, objects, monkeypatch):
    async def denied(*_):
        raise PermissionDenied("no right to read")

    notes = store.bucket("b", model=OldNote, resolver="fields")
    form = await notes.get("k")
    monkeypatch.setattr(type(notes), "_read_record", denied)
    with pytest.raises(PermissionDenied):
        await notes.put("k", OldNote(1), context=form)
    monkeypatch.undo()
    assert await value_in(objects) == BASE


@on_one_node
async def test_a_put_that_grows_beyond_the_limit_keeps_its_fields(store, objects, monkeypatch):
    monkeypatch.setattr(field_merge, "OBJECT_FIELDS_MAX", 2)
    notes = store.bucket("b", model=dict[str, OldNote], resolver="fields")
    form, wide = await notes.overwrite("k", {"a": OldNote(0)}), dict.fromkeys("abc", OldNote(1))
    await notes.put("k", wide, context=form)
    assert await value_in(notes) == wide


@on_one_node
async def test_the_console_can_replace_a_value_that_a_sibling_keeps_alive(store, objects):
    form = await objects.get("k")
    for ttl in (1, 10):
        await objects.put("k", BASE | {"a": ttl}, context=form, ttl=ttl)
    await trio.sleep(2)
    found = await store.low_level.get(b"b\0k")
    dots = [dot_text(each.dot) for each in decode_record(found.record).siblings]
    assert len(_plain_values(found, dots)) == 2


@pytest.mark.parametrize("is_partly_stored", [False, True])
@on_one_node
async def test_an_outdated_context_without_hashes_is_rejected(store, objects, is_partly_stored):
    form = await objects.get("k")
    await objects.put("k", BASE | {"a": 1}, context=form)
    saved = await objects.put("k", BASE | {"b": 1}, context=form)
    plain = await store.bucket("b").get("k")
    if is_partly_stored:
        await objects.put("k", BASE | {"b": 1, "c": 1}, context=saved)
    else:
        await objects.update("k", lambda value: value | {"c": 1})
    with pytest.raises(ConditionFailed, match="read the key again") as raised:
        await objects.put("k", BASE | {"a": 1}, context=plain)
    assert raised.value.outcome == "not_applied"
    assert await value_in(objects) == {"a": 1, "b": 1, "c": 1}
    assert (await objects.put("k", ["no object"], context=plain)).siblings_count == 2


@on_one_node
async def test_an_ordinary_context_can_create_a_key(store, objects):
    await objects.delete("k")
    for key in ("k", "new"):
        form, ordinary = await objects.get(key), await store.bucket("b").get(key)
        await objects.put(key, {"a": 1}, context=ordinary)
        await objects.put(key, {"b": 1}, context=form)
        assert (await objects.get(key)).one() == {"a": 1, "b": 1}


@on_one_node
async def test_an_object_can_replace_a_list(store, objects):
    form = await objects.get("k")
    await objects.put("k", [1])
    await save_concurrently(objects, BASE | {"a": 1})
    await objects.put("k", BASE | {"b": 1}, context=form)
    assert await value_in(objects) == {"a": 1, "b": 1, "c": 5}
    await objects.put("k", BASE, context=await objects.overwrite("k", [1]))
    assert await value_in(objects) == BASE


@on_one_node
async def test_expired_siblings_do_not_push_the_merged_value_out_of_an_index(store, objects):
    await objects.ensure_index("a+b+c")
    form = await objects.get("k")
    for _ in range(MERGED_VALUES_MAX):
        await objects.put("k", BASE | {"a": 9}, context=form, ttl=1)
        await trio.sleep(2)
    for name in "bc":
        await objects.put("k", BASE | {name: 1}, context=form, ttl=10)
    assert [each.key async for each in objects.find("a+b+c", (5, 1, 1))] == ["k"]


@pytest.mark.parametrize("keys", [["k"], ["k", "new"]])
@on_one_node
async def test_the_contexts_of_overwrite_many_have_hashes(store, objects, keys):
    for key, form in (await objects.overwrite_many(dict.fromkeys(keys, BASE))).items():
        await objects.update(key, lambda value: value | {"a": 1})
        await objects.put(key, BASE | {"b": 1}, context=form)
        assert (await objects.get(key)).one() == {"a": 1, "b": 1, "c": 5}
