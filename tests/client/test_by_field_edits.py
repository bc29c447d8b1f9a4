"""With ``resolver="fields"``, a stored field changes only if some writer has changed it."""

from __future__ import annotations

import json
import logging
import uuid
from dataclasses import dataclass, field, replace
from datetime import date
from itertools import count
from unittest.mock import patch

import msgspec
import pytest
import trio

from dynamo_py import NEVER, ConditionFailed, InvalidRequest, TooManySiblings
from dynamo_py.causality import decode_record
from dynamo_py.causality.field_changes import digests_of, split_context
from dynamo_py.client.updates.by_field import edits, merges, puts
from dynamo_py.client.values.defaults import Origin, origins_of
from dynamo_py.client.values.models import model_codec
from dynamo_py.config import SIBLINGS_MAX
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.riak.objects import Objects
from dynamo_py.testing import Simulation
from simulated_regions import eventually

pydantic = pytest.importorskip("pydantic", minversion="2.12")  # For ``exclude_if``.

from fuzzers.field_histories.histories import FieldHistory  # noqa: E402


def on_one_node(test):
    def run():
        Simulation(seed=1, nodes=1, partitions=4).run(test)

    run.__name__ = test.__name__
    return run


def bucket_of(store, model=None):
    chosen = {"codec": "json"} if model is None else {"model": model}
    return store.bucket("b", resolver="fields", **chosen)


async def stored(store):
    return (await bucket_of(store).get("k")).one()


def new_token():
    return uuid.uuid4().hex


@dataclass
class Old:
    title: str


@dataclass
class New:
    title: str
    due: str = ""
    token: str = field(default_factory=new_token)


class NewInPydantic(pydantic.BaseModel):
    title: str
    token: str = pydantic.Field(default_factory=new_token)


# --- the naive model ------------------------------------------------------------------------------


def first_violation(seeds):
    return next(filter(None, (FieldHistory(seed).run() for seed in seeds)), "")


@pytest.mark.parametrize("first", range(0, 100, 10))
def test_random_histories_agree_with_the_naive_model(first):
    assert first_violation(range(first, first + 10)) == ""


def test_an_edit_does_not_tie_with_the_defaults_of_a_concurrent_update():
    assert first_violation([7828, 92342]) == ""


BUGS = {
    "no read": (edits.ValueEdit, "needs_stored", False),
    "any read will do": (edits.FieldTimes, "descends", lambda *_: True),
    "defaults are edits": (edits, "origins_of", lambda *_: {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_the_naive_model_finds_a_planted_bug(bug):
    accepts_more = patch.object(puts, "_looks_newer", lambda *_: bug == "any read will do")
    with patch.object(*BUGS[bug]), accepts_more:
        violations = (FieldHistory(seed).run() for seed in range(500))
        assert any(each and "rejected" not in each for each in violations)


# --- old and new models ---------------------------------------------------------------------------


@pytest.mark.slow
def test_an_old_model_cannot_save_while_the_replicas_are_down_but_a_current_one_can():
    async def main(sim):
        await bucket_of(sim.store, New).overwrite("k", New("a", "Friday", "t"))
        old, new = (bucket_of(sim.store, each) for each in (Old, New))
        forms = await old.get("k"), await new.get("k")
        replicas = [int(name[1:]) for name in (await sim.store.admin.explain("b", "k")).primaries]
        for number in replicas:
            sim.crash(number)
        await trio.sleep(10)
        with pytest.raises(ConditionFailed, match="read the key again"):
            await old.put("k", Old("b"), context=forms[0])
        await new.put("k", replace(forms[1].one(), title="c"), context=forms[1])
        for number in replicas:
            sim.restart(number)
        await sim.wait_converged()

        async def has_delivered_hints():
            return not (await sim.store.admin.hints()).kept

        await eventually(has_delivered_hints)
        assert await stored(sim.store) == {"title": "c", "due": "Friday", "token": "t"}

    Simulation(1, 5, partitions=8).run(main)


@on_one_node
async def test_an_old_form_does_not_revive_a_part_of_a_deleted_object(sim):
    old = bucket_of(sim.store, Old)
    await bucket_of(sim.store, New).overwrite("k", New("a", "Friday"))
    form = await old.get("k")
    await old.delete("k")
    with pytest.raises(ConditionFailed):
        await old.put("k", Old("b"), context=form)
    assert await stored(sim.store) is None


@on_one_node
async def test_a_generated_default_never_replaces_a_stored_value(sim):
    for model in (New, NewInPydantic):
        await bucket_of(sim.store).overwrite("k", {"title": "a", "token": "sent"})
        form = await bucket_of(sim.store, Old).get("k")
        for title in "bc":
            form = await bucket_of(sim.store, model).put("k", model(title=title), context=form)
            assert (await stored(sim.store)).items() >= {("title", title), ("token", "sent")}


@pytest.mark.parametrize(("model", "warns"), [(New, True), (NewInPydantic, False)])
def test_a_put_warns_if_a_generated_default_may_be_its_callers_value(model, warns, monkeypatch):
    warned = []
    monkeypatch.setattr(edits.log, "warning", lambda event, field: warned.append(field))

    async def main(sim):
        await bucket_of(sim.store).overwrite("k", {"title": "a", "token": "sent"})
        form = await bucket_of(sim.store, Old).get("k")
        await bucket_of(sim.store, model).put("k", model(title="b"), context=form)

    on_one_node(main)()
    assert warned == (["token"] if warns else [])


@on_one_node
async def test_the_first_generated_default_stays(sim):
    new = bucket_of(sim.store, New)
    await bucket_of(sim.store, Old).overwrite("k", Old("a"))
    forms = [await new.get("k") for _ in range(8)]
    for form in forms:
        await new.put("k", replace(form.one(), title="b"), context=form)
    assert (await stored(sim.store))["token"] == forms[0].one().token


@on_one_node
async def test_a_generated_field_that_an_old_form_sets_is_stored_or_rejected(sim):
    await bucket_of(sim.store).overwrite("k", {"title": "a", "token": "sent"})
    form = await bucket_of(sim.store, Old).get("k")
    with pytest.raises(ConditionFailed, match="'token'"):
        await bucket_of(sim.store, New).put("k", New("b", token="mine"), context=form)
    with pytest.raises(ConditionFailed, match="'token'"):
        await bucket_of(sim.store, NewInPydantic).put(
            "k", NewInPydantic(title="b", token=new_token()), context=form
        )
    own = NewInPydantic(title="b", token="mine")
    await bucket_of(sim.store, NewInPydantic).put("k", own, context=form)
    assert await stored(sim.store) == own.model_dump()


@dataclass
class Dated:
    day: date = field(default_factory=date.today)
    tags: list[str] = field(default_factory=list)


class DatedStruct(msgspec.Struct):
    day: date = msgspec.field(default_factory=date.today)
    tags: list[str] = msgspec.field(default_factory=list)


@pytest.mark.parametrize("model", [Dated, DatedStruct])
def test_a_default_that_changes_slowly_is_not_taken_for_a_constant(model):
    codec, value = model_codec(model), model(date(2001, 1, 1), ["a"])
    data = codec.encode(value)
    origins = origins_of(codec, value, data, digests_of(data), ["day", "tags"])
    assert origins == {"day": Origin.DOUBTFUL, "tags": Origin.SET}


TICKS = count(1)


@dataclass
class Stamped:
    title: str
    at: float = field(default_factory=lambda: 1.8e9 + next(TICKS) / 1e6)
    day: str = ""

    def __post_init__(self):
        self.day = self.day or "2027-01-01"


class Validated(pydantic.BaseModel):
    title: str
    token: str = ""
    public: bool = False

    @pydantic.model_validator(mode="after")
    def fill_in(self):
        self.token = self.token or new_token()
        return self


@pytest.mark.parametrize(
    ("value", "name", "origin"),
    [
        (Stamped("a"), "title", Origin.SET),
        (Stamped("a"), "at", Origin.GENERATED),
        (Stamped("a", at=0.0), "at", Origin.DOUBTFUL),
        (Stamped("a", day="2001-01-01"), "day", Origin.DOUBTFUL),
        (Validated(title="a"), "token", Origin.GENERATED),
        (Validated(title="a"), "public", Origin.CONSTANT),
        (Validated(title="a", public=False), "public", Origin.PASSED),
        (Validated(title="a", public=True), "public", Origin.SET),
    ],
)
def test_the_origin_of_a_field(value, name, origin):
    codec = model_codec(type(value))
    data = codec.encode(value)
    assert origins_of(codec, value, data, digests_of(data), [*json.loads(data)])[name] is origin


@on_one_node
async def test_a_stale_form_does_not_hide_an_edit_under_the_old_name_of_a_field(sim):
    class Renamed(pydantic.BaseModel):
        name: str = pydantic.Field(validation_alias=pydantic.AliasChoices("name", "title"))
        age: int = 0

    new = bucket_of(sim.store, Renamed)
    await bucket_of(sim.store, Old).overwrite("k", Old("a"))
    form = await new.get("k")
    await bucket_of(sim.store, Old).update("k", lambda _: Old("b"))
    await new.put("k", Renamed(name="a", age=1), context=form)
    assert (await new.get("k")).one() == Renamed(name="b", age=1)


@on_one_node
async def test_an_aliased_field_that_is_cleared_stays_cleared(sim):
    class Aliased(pydantic.BaseModel):
        title: str
        due: str | None = pydantic.Field(None, alias="dueDate", exclude_if=lambda due: not due)

    tasks = bucket_of(sim.store, Aliased)
    for name in ("dueDate", "due"):
        await bucket_of(sim.store).overwrite("k", {"title": "a", name: "Friday"})
        form = await tasks.get("k")
        await tasks.put("k", Aliased(title="a"), context=form)
        await tasks.put("k", Aliased(title="b", dueDate="Friday"), context=form)
        assert await stored(sim.store) == {"title": "b"}


@on_one_node
async def test_a_field_that_a_codec_rounds_or_normalizes_keeps_its_stored_text(sim):
    class Lossy(pydantic.BaseModel):
        title: str
        price: float
        mail: pydantic.constr(to_lower=True)
        day: date = pydantic.Field(default_factory=lambda: date(2027, 1, 1))

        @pydantic.field_validator("day", mode="before")
        @classmethod
        def without_time(cls, day):
            return str(day)[:10]

    raw = sim.store.bucket("b", resolver="fields")
    text = b'{"title":"%s","price":0.1000000000000000000001,"mail":"A@B","day":"2027-01-01T17:30"}'
    await raw.overwrite("k", text % b"a")
    typed, plain = bucket_of(sim.store, Lossy), bucket_of(sim.store)
    await typed.update("k", lambda old: old.model_copy(update={"title": "b"}))
    await plain.update("k", lambda old: old | {"title": "c"})
    form = await typed.get("k")
    await typed.put("k", form.one().model_copy(update={"title": "d"}), context=form)
    form = await plain.get("k")
    await plain.put("k", form.one() | {"title": "e"}, context=form)
    assert (await raw.get("k")).one() == text % b"e"


@on_one_node
async def test_a_write_stores_the_value_that_it_was_given_after_a_merge(sim):
    class Line(pydantic.BaseModel):
        price: int
        count: int
        total: int = 0
        note: str = ""

        @pydantic.model_validator(mode="after")
        def derive(self):
            self.total = self.price * self.count
            self.note = self.note if self.count < 3 else ""
            return self

    lines = bucket_of(sim.store, Line)
    form = await lines.overwrite("k", Line(price=1, count=1))
    await lines.put("k", Line(price=2, count=1, note="few"), context=form)
    await lines.put("k", Line(price=1, count=3), context=form)
    assert (await lines.update("k", lambda line: line)).value.total == 6
    await lines.update("k", lambda line: Line(price=2, count=1, note=line.note))
    assert await stored(sim.store) == {"price": 2, "count": 1, "total": 2, "note": ""}


@on_one_node
async def test_a_new_order_of_entries_is_stored(sim):
    objects = bucket_of(sim.store, dict[str, dict[str, Old]])
    form = await objects.overwrite("k", {"all": {"b": Old("b"), "a": Old("a")}})
    await objects.put("k", {"all": {"a": Old("a"), "b": Old("b")}}, context=form)
    assert list((await stored(sim.store))["all"]) == ["a", "b"]


@dataclass
class OldPage:
    note: Old
    views: int = 0


@dataclass
class NewPage:
    note: New
    views: int = 0


@on_one_node
async def test_a_nested_object_survives_a_form_with_another_version_of_its_class(sim):
    old, new = bucket_of(sim.store, OldPage), bucket_of(sim.store, NewPage)
    note = {"title": "a", "due": "Friday", "token": "t"}
    await bucket_of(sim.store).overwrite("k", {"note": note, "views": 0})
    with pytest.raises(ConditionFailed, match="this version of its class"):
        await new.put("k", NewPage(New("a"), 1), context=await old.get("k"))
    await old.put("k", OldPage(Old("b"), 2), context=await new.get("k"))
    assert await stored(sim.store) == {"note": note | {"title": "b"}, "views": 2}


@on_one_node
async def test_a_nested_generated_default_is_stored_once(sim):
    new = bucket_of(sim.store, NewPage)
    await bucket_of(sim.store, OldPage).overwrite("k", OldPage(Old("a")))
    forms = [await new.get("k") for _ in range(8)]
    token = (await new.update("k", lambda page: page)).value.note.token
    for form in forms:
        await new.put("k", replace(form.one(), views=1), context=form)
    with pytest.raises(ConditionFailed, match="generated defaults inside"):
        await new.put("k", NewPage(replace(form.one().note, title="b")), context=form)
    assert (await new.get("k")).one() == NewPage(New("a", token=token), 1)


@on_one_node
async def test_a_value_with_all_stored_content_survives_a_delete(sim):
    new = bucket_of(sim.store, NewPage)
    await bucket_of(sim.store, OldPage).overwrite("k", OldPage(Old("a")))
    form = await new.get("k")
    await new.delete("k")
    saved = await new.put("k", page := replace(form.one(), views=1), context=form)
    await new.update("k", lambda old: replace(old, views=2))
    saved = await new.put("k", page, context=saved)
    await new.delete("k")
    await new.put("k", replace(page, views=3), context=saved)
    assert (await new.get("k")).one() == replace(page, views=3)


@on_one_node
async def test_notes_are_not_stored(sim):
    await bucket_of(sim.store).overwrite("k", {"note": {"title": "a"}, "other": 1})
    form = await bucket_of(sim.store, NewPage).get("k")
    listed = split_context(form.context.data)[1].times.by_id.keys()
    notes = listed - digests_of(b'{"note":0,"other":0}').keys()
    assert len(notes) == 4
    await bucket_of(sim.store, NewPage).put("k", replace(form.one(), views=1), context=form)
    record = (await sim.store.low_level.get(b"b\0k")).record
    assert not any(each in record for each in notes)


# --- the property last_write_wins -----------------------------------------------------------------


@on_one_node
async def test_a_put_is_rejected_if_the_property_would_discard_concurrent_edits(sim):
    objects = bucket_of(sim.store)
    form = await objects.overwrite("k", {"a": 0})
    await sim.store.admin.set_bucket("b", resolver="last_write_wins")
    with pytest.raises(InvalidRequest, match="set_bucket"):
        await objects.put("k", {"a": 1}, context=form)
    # The node rejects it too, because a client may have outdated properties.
    with patch("dynamo_py.client.bucket.check_property"), pytest.raises(InvalidRequest):
        await objects.put("k", {"a": 1}, context=form)
    assert (await objects.update("k", lambda old: old | {"b": 1})).value == {"a": 0, "b": 1}


def test_another_resolver_warns_that_the_property_overrules_it(caplog):
    async def main(sim):
        await sim.store.admin.set_bucket("sets", resolver="last_write_wins")
        sets = sim.store.bucket("sets", codec="json", resolver="union")
        await sets.put("k", [1], context=await sets.get("k"))

    puts._warn_once_of_property.cache_clear()
    with caplog.at_level(logging.WARNING):
        Simulation(seed=1, nodes=1, partitions=4).run(main)
    assert "discard concurrent values" in caplog.text


# --- storing the merge ----------------------------------------------------------------------------


async def siblings_of(store):
    return decode_record((await store.low_level.get(b"b\0k")).record).siblings


@on_one_node
async def test_the_stored_merge_keeps_the_times_of_fields_and_the_expiry_time(sim):
    await sim.store.admin.set_bucket("b", ttl=5)
    objects, writes = bucket_of(sim.store), merges.SIBLINGS_UNMERGED_MAX + 1
    for ttl in (NEVER, 100):
        form = await objects.overwrite("k", {"a": 0}, ttl=ttl)
        for number in range(writes):
            await objects.put("k", {"a": 0, str(number): 1}, context=form, ttl=ttl)
        (only,) = (await objects.get("k")).siblings
        assert len(only.value) == 1 + writes
        assert only.ttl == (None if ttl is NEVER else pytest.approx(100, abs=1))


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "are_concurrent"), [(1, False), (3, True)])
def test_more_users_than_siblings_can_save_their_forms(nodes, are_concurrent):
    users = [f"user{number}" for number in range(3 * SIBLINGS_MAX)]

    async def main(sim):
        objects = bucket_of(sim.store)
        form = await objects.overwrite("k", {})

        async def save(user):
            await objects.put("k", {user: 1}, context=form)

        async with trio.open_nursery() as nursery:
            for user in users:
                nursery.start_soon(save, user) if are_concurrent else await save(user)
        assert await stored(sim.store) == dict.fromkeys(users, 1)

    Simulation(seed=1, nodes=nodes, partitions=4).run(main)


@pytest.mark.slow
@on_one_node
async def test_siblings_that_do_not_merge_still_reach_the_limit(sim):
    objects = bucket_of(sim.store)
    for number in range(SIBLINGS_MAX):
        await objects.put("k", [number])
    with pytest.raises(TooManySiblings):
        await objects.put("k", {"a": 1})


async def over_http(sim, value=None, **headers):
    headers = {name.replace("_", "-"): text for name, text in headers.items()}
    headers["content-type"] = "application/json"
    body, parameters = json.dumps(value).encode(), {"bucket": "b", "key": "k"}
    request = HttpRequest("PUT", (), {}, headers, body, parameters=parameters)
    routes = Objects(sim.nodes[1], None)
    return await (routes.store_object(request) if value else routes._read(request, b"b\0k"))


@on_one_node
async def test_a_put_with_an_etag_replaces_the_version_and_changes_only_its_edits(sim):
    for resolver in (None, "fields"):
        await sim.store.admin.set_bucket("b", codec="json", resolver=resolver)
        form = await bucket_of(sim.store).overwrite("k", {"a": 0, "b": 0})
        await bucket_of(sim.store).put("k", {"a": 0, "b": 0}, context=form)
        for a in (1, 2):
            tag = (await over_http(sim)).tag
            await over_http(sim, {"a": a, "b": 0}, if_match=f'"{tag}"')
            assert len(await siblings_of(sim.store)) == 1
        with pytest.raises(HttpError):
            await over_http(sim, {"a": 3, "b": 0}, if_match=f'"{tag}"')
    (sibling,) = await siblings_of(sim.store)
    assert ":times" in sibling.value_fields


@on_one_node
async def test_http_stores_the_merge_too(sim):
    await sim.store.admin.set_bucket("b", codec="json", resolver="fields")
    for number in range(merges.SIBLINGS_UNMERGED_MAX + 1):
        await over_http(sim, {"a": number}, if_unmodified_since="Fri, 01 Jan 2100 00:00:00 GMT")
    (sibling,) = await siblings_of(sim.store)
    assert json.loads(sibling.value) == {"a": number}
