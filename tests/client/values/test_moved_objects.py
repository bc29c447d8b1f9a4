"""Unknown fields follow their object between fields, dicts and lists, and go to no other object."""

from __future__ import annotations

import random
from copy import copy, deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import IntEnum
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pytest

from dynamo_py import InvalidRequest
from dynamo_py.client.values.guesses import guess_log
from dynamo_py.client.values.models import model_codec
from dynamo_py.client.values.origins import Origins

pydantic = pytest.importorskip("pydantic")

SEEDS = 300


@pytest.fixture(autouse=True)
def _forget_guesses():
    guess_log.cache_clear()


def updated(model, stored, change):
    """Return the JSON that an update writes. If ``change`` returns None, it has edited in place."""
    codec, data = model_codec(model), msgspec.json.encode(stored)
    value = codec.decode(data)
    origins = codec.origins_in(value)
    value = change(value) or value
    keep_unknown = codec.for_edit(origins, value).keep_unknown
    return msgspec.json.decode(keep_unknown(codec.encode(value), [data]))


@dataclass
class Job:
    name: str
    state: int = 0


@dataclass
class NumberedJob(Job):
    id: int = 0


@dataclass
class Board[T]:
    queue: list[T] = field(default_factory=list)
    todo: dict[str, T] = field(default_factory=dict)
    current: T | None = None
    last: T | None = None


def job(name, **fields):
    return {"name": name, "state": 0, "tag": name} | fields


def board(**fields):
    return {"queue": [], "todo": {}, "current": None, "last": None} | fields


def place(target, where, each):
    """Put an object into a board, or into the JSON of a board."""
    fields = target if type(target) is dict else vars(target)
    fields[where] = {"queue": [each], "todo": {"k": each}}.get(where, each)


@pytest.mark.parametrize("is_taken", [False, True])
@pytest.mark.parametrize("target", ["queue", "todo", "current"])
@pytest.mark.parametrize("source", ["queue", "todo", "current"])
def test_an_edited_object_takes_its_fields_to_any_place(source, target, is_taken, caplog):
    stored, expected = [board(), board()], [board(), board()]
    place(stored[0], source, job("a"))
    if is_taken:
        place(stored[1], target, job("b"))
    place(expected[1], target, job("a") | {"name": "c", "state": 1})

    def move(boards):
        first = boards[0]
        moved = first.queue.pop() if first.queue else first.todo.pop("k", first.current)
        first.current, moved.name, moved.state = None, "c", 1
        place(boards[1], target, moved)

    assert updated(list[Board[Job]], stored, move) == expected
    assert not caplog.records


def test_swapped_and_shared_objects_keep_their_fields(caplog):
    stored = board(current=job("a"), last=job("a", tag="b"))
    new = updated(Board[Job], stored, lambda b: Board([b.last], {}, b.last, b.current))
    assert new == board(queue=[stored["last"]], current=stored["last"], last=stored["current"])
    assert not caplog.records


@dataclass
class Link:
    name: str
    next: Link | None = None


def test_the_whole_value_keeps_its_fields_and_takes_them_into_a_field(caplog):
    stored = {"name": "a", "next": None, "tag": 1}
    pushed = updated(Link, stored, lambda head: Link("b", head))
    assert pushed == {"name": "b", "next": stored, "tag": 1}
    assert not caplog.records


def test_a_nested_object_that_becomes_the_whole_value_adds_its_fields(caplog):
    last = {"name": "c", "next": None, "tag": 3}
    stored = {"name": "a", "next": {"name": "b", "next": last, "tag": 2, "own": 2}, "tag": 1}
    new = updated(Link, stored, lambda head: head.next)
    assert new == {"name": "b", "next": last, "tag": 1, "own": 2}
    assert not caplog.records


def test_objects_are_not_followed_if_only_the_whole_value_has_unknown_fields(monkeypatch):
    monkeypatch.setattr(Origins, "moves", lambda *_: pytest.fail("the objects were followed"))
    stored = board(todo={"k": {"name": "a", "state": 0}}, tag=1)
    assert updated(Board[Job], stored, lambda read: add_one(read.todo))["tag"] == 1


def from_name(stored):
    return {"name": stored} if type(stored) is str else stored


def test_an_object_that_was_stored_as_a_string_can_move():
    model = Board[Annotated[Job, pydantic.BeforeValidator(from_name)]]
    new = updated(model, board(queue=["a", job("b")]), lambda b: Board([], {}, *b.queue))
    assert new == board(current={"name": "a", "state": 0}, last=job("b"))


# --- replacements ------------------------------------------------------------------------------


def with_current(change):
    return lambda read: replace(read, current=change(read.current))


def test_an_object_with_another_id_inherits_nothing(caplog):
    stored = board(current=job("a", id=1))
    new = updated(Board[NumberedJob], stored, with_current(lambda _: NumberedJob("a", 0, 2)))
    assert new["current"] == {"name": "a", "state": 0, "id": 2}
    assert "fields=tag" in caplog.text


def test_a_very_different_object_inherits_with_one_warning_for_each_model(caplog):
    for _ in range(2):
        new = updated(Board[Job], board(current=job("a")), with_current(lambda _: Job("b", 1)))
        assert new["current"] == job("b", state=1, tag="a")
    assert [record.facts["fields"] for record in caplog.records] == ["tag"]


@pytest.mark.parametrize(
    "change",
    [
        deepcopy,
        with_current(lambda read: replace(read, name="b")),
        lambda read: vars(read.current).update(name="b", state=1, id=2),
        lambda read: replace(read, todo={key: copy(each) for key, each in read.todo.items()}),
        lambda read: Board([read.current], read.todo, NumberedJob("c", id=3), read.current),
    ],
)
def test_small_edits_copies_and_edits_in_place_keep_the_fields_quietly(change, caplog):
    stored = board(current=job("a", id=1), todo={"id": job("t", id=9)})
    new = updated(Board[NumberedJob], stored, change)
    assert ((new["last"] or new["current"])["tag"], new["todo"]) == ("a", stored["todo"])
    assert not caplog.records


def test_a_copy_with_the_same_id_keeps_the_fields_although_the_original_has_moved(caplog):
    stored = board(current=job("a", id=1))
    new = updated(
        Board[NumberedJob], stored, lambda b: Board([], {}, NumberedJob("b", 1, 1), b.current)
    )
    assert new == board(current=job("b", state=1, id=1, tag="a"), last=stored["current"])
    assert not caplog.records


@pytest.mark.parametrize("sibling_count", [1, 2])
@pytest.mark.parametrize("edit", [{"id": 2}, {"name": "b", "state": 1}])
def test_without_identity_an_object_in_a_field_keeps_its_fields(edit, sibling_count, caplog):
    codec, stored = model_codec(Board[NumberedJob]), board(current=job("a", id=1))
    data = msgspec.json.encode(stored)
    value = codec.decode(data)
    vars(value.current).update(edit)
    new = codec.keep_unknown(codec.encode(value), [data] * sibling_count)
    assert msgspec.json.decode(new)["current"] == stored["current"] | edit
    assert not caplog.records


@pytest.mark.parametrize("last", [None, job("b")])
def test_a_snapshot_of_an_object_that_is_then_edited_gets_a_warning(last, caplog):
    def snapshot(read):
        read.last = deepcopy(read.current)
        read.current.state = 1

    new = updated(Board[Job], board(current=job("a"), last=last), snapshot)
    assert new["current"] == job("a", state=1)
    assert "drops fields" in caplog.text


@dataclass
class Generated(Job):
    id: UUID = field(default_factory=uuid4)


def test_an_id_that_each_read_generates_does_not_make_another_object(caplog):
    assert updated(Board[Generated], board(current=job("a")), deepcopy)["current"]["tag"] == "a"
    assert not caplog.records


@pytest.mark.parametrize("new", [Job("b"), Job("a", state=1)])
def test_a_similar_new_object_that_inherits_unknown_fields_gets_a_warning(new, caplog):
    stored = updated(Board[Job], board(current=job("a")), lambda read: replace(read, current=new))
    assert stored["current"]["tag"] == "a"
    assert "had to guess" in caplog.text


class Sparse(msgspec.Struct, omit_defaults=True):
    name: str = ""


def test_a_new_object_gets_a_warning_even_if_the_old_one_has_only_omitted_defaults(caplog):
    stored = board(current={"tag": "a"})
    updated(Board[Sparse], stored, lambda read: replace(read, current=Sparse("b")))
    assert "had to guess" in caplog.text


@dataclass
class Stamped(Job):
    created: UUID = field(default_factory=uuid4)


def test_a_generated_default_does_not_make_an_unchanged_copy_a_guess(caplog):
    assert updated(Board[Stamped], board(current=job("a")), deepcopy)["current"]["tag"] == "a"
    assert not caplog.records


def test_a_doubtful_copy_inside_a_moved_object_is_not_rejected(caplog):
    def move(boards):
        boards["new"] = boards.pop("old")
        boards["new"].queue[0] = Job("b")

    new = updated(dict[str, Board[Job]], {"old": board(queue=[job("a")])}, move)
    assert new == {"new": board(queue=[{"name": "b", "state": 0}])}
    assert "fields=tag" in caplog.text


# --- the keys of dicts -------------------------------------------------------------------------


class Level(IntEnum):
    LOW = 1
    HIGH = 2


def add_one(jobs):
    for each in jobs.values():
        each.state += 1


TIMES = ["2027-01-02T00:00:00+00:00", "2027-01-01T00:00:00.000Z"]
LOWER = Annotated[str, pydantic.AfterValidator(str.lower)]
BY_PYDANTIC = pydantic.AfterValidator(lambda same: same)


@pytest.mark.parametrize("change", [lambda _: None, deepcopy, add_one])
@pytest.mark.parametrize(
    ("model", "keys"),
    [
        (dict[datetime, Job], TIMES),
        (dict[datetime, Job], ["2027-01-03T00:00:00Z", TIMES[0]]),
        (dict[UUID, Job], [str(UUID(int=number)).upper() for number in (11, 10)]),
        (Annotated[dict[int, Job], BY_PYDANTIC], ["02", "+1"]),
        (Annotated[dict[Level, Job], BY_PYDANTIC], ["02", "01"]),
        (dict[LOWER, Job], ["B", "A"]),
    ],
)
def test_an_entry_keeps_its_fields_if_the_model_respells_its_key(model, keys, change, caplog):
    new = updated(model, {key: job("a", tag=key) for key in keys}, change)
    assert [each.get("tag") for each in new.values()] == keys
    assert not caplog.records


def test_a_respelled_key_is_stored_once_and_can_be_removed():
    stored = dict.fromkeys(TIMES, 1)
    assert len(updated(dict[datetime, int], stored, copy)) == 2
    new = updated(dict[datetime, int], stored, lambda read: dict([read.popitem()]))
    assert new == {"2027-01-01T00:00:00Z": 1}


def test_respelled_keys_that_a_validator_sorts_get_a_warning_instead_of_a_guess(caplog):
    by_key = pydantic.AfterValidator(lambda jobs: dict(sorted(jobs.items())))
    stored = {key: job("a", tag=key) for key in TIMES}
    new = updated(Annotated[dict[datetime, Job], by_key], stored, add_one)
    assert list(new.values()) == [{"name": "a", "state": 1}] * 2
    assert "drops fields" in caplog.text


@pytest.mark.parametrize(
    "validator",
    [
        lambda flags: {key: flags.get(key, 0) for key in ("mail", "sms")},
        lambda flags: {key: flags[key] for key in flags if key == "mail"} | {"sms": 0},
    ],
)
@pytest.mark.parametrize("others", [{"push": 0}, {"push": 1}, {"push": 5, "fax": 2}])
def test_entries_that_a_validator_replaces_with_defaults_are_kept(validator, others, caplog):
    model = Annotated[dict[str, int], pydantic.AfterValidator(validator)]
    new = updated(model, {"mail": 1} | others, lambda read: read.update(mail=2))
    assert new == {"mail": 2, "sms": 0} | others
    assert not caplog.records


def test_an_edit_of_an_entry_that_is_stored_twice_gets_a_warning(caplog):
    stored = {"2027-01-02T00:00:00Z": {"name": "a", "state": 0}, TIMES[0]: job("a")}
    assert len(updated(dict[datetime, Job], stored, add_one)) == 1
    assert "drops fields" in caplog.text


def test_a_new_entry_inherits_nothing_if_a_serializer_sorts_the_dict():
    by_key = pydantic.WrapSerializer(lambda jobs, dump: dump(dict(sorted(jobs.items()))))
    model = Annotated[dict[bool, Job], by_key]
    new = updated(model, {"true": job("a")}, lambda read: read | {False: Job("b")})
    assert new == {"false": {"name": "b", "state": 0}, "true": job("a")}


# --- random edits ------------------------------------------------------------------------------


@dataclass
class Document[T]:
    boards: list[Board[T]]
    previous: Document[T] | None = None


class Edits:
    """A naive model: it edits boards at random, and remembers the tag of each Python object."""

    def __init__(self, seed, kind, steps):
        self.random, self.kind, self.steps = random.Random(seed), kind, steps
        self.tags: dict[int, Any] = {}
        self.objects = []  # This keeps each `id` from being reused.
        self.count = 0

    def stored_job(self):
        self.count += 1
        fields = {"name": self.random.choice("ab"), "state": self.random.randrange(2)}
        fields |= {"id": self.count} if self.kind is NumberedJob else {}
        return fields | ({"tag": self.count} if self.random.random() < 0.8 else {})

    def stored_board(self):
        return board(
            queue=[self.stored_job() for _ in range(self.random.randrange(3))],
            todo={key: self.stored_job() for key in "xy"[: self.random.randrange(3)]},
            current=self.stored_job(),
            last=self.random.choice([None, self.stored_job()]),
        )

    def noted(self, each, tag):
        self.tags[id(each)] = tag
        self.objects.append(each)
        return each

    def edit(self, boards):
        pick = self.random.choice
        step, found = pick(self.steps), list(places(boards))
        if not found:
            return
        if step == "new":
            self.count += 1
            each = self.noted(self.kind(f"new {self.count}", 100 + self.count), None)
            if self.kind is NumberedJob:
                each.id = self.count
        else:
            owner, key = pick(found)
            each = owner[key]
            if step in ("move", "remove"):
                owner.__setitem__(key, None) if key in ("current", "last") else owner.pop(key)
            if step == "copy":
                each = owner[key] = self.noted(copy(each), self.tags[id(each)])
            # An edit could make a new object look like a copy of the object that it has replaced.
            if step != "share" and not each.name.startswith("new"):
                setattr(each, *pick([("name", pick("abc")), ("state", pick(range(3)))]))
        if step in ("move", "share", "new"):
            target = pick(boards)
            owner, key = pick(
                [(target.todo, pick("xyz")), (vars(target), pick(["current", "last"]))]
            )
            if self.random.random() < 0.3:
                target.queue.insert(self.random.randint(0, len(target.queue)), each)
            else:
                owner[key] = each


def places(boards):
    """Yield the container and the key of each job in boards, or in their JSON."""
    for each in boards:
        fields = each if type(each) is dict else vars(each)
        yield from ((fields["queue"], index) for index in range(len(fields["queue"])))
        yield from ((fields["todo"], key) for key in fields["todo"])
        yield from ((fields, name) for name in ("current", "last") if fields[name])


def jobs(boards):
    return [owner[key] for owner, key in places(boards)]


def has_right_tags(seed, kind, steps):
    edits, expected = Edits(seed, kind, steps), []
    stored = [edits.stored_board() for _ in range(2)]
    ending = edits.random.choice(["edit", "copy", "push", "pop"])
    document = {"boards": stored, "previous": None}
    if ending == "pop":
        document = {"boards": [], "previous": document}

    def change(read):
        boards = (read.previous or read).boards
        for each, fields in zip(jobs(boards), jobs(stored), strict=True):
            edits.noted(each, fields.get("tag"))
        for _ in range(edits.random.randint(1, 5)):
            edits.edit(boards)
        expected.extend(edits.tags[id(each)] for each in jobs(boards))
        endings = {"copy": copy(read), "push": replace(read, previous=read), "pop": read.previous}
        return endings.get(ending)

    new = updated(Document[kind], document | {"owner": "ann"}, change)
    versions = [new, new["previous"]] if ending == "push" else [new]
    assert [each.get("owner") for each in versions] == ["ann"] * len(versions)
    return all([each.get("tag") for each in jobs(v["boards"])] == expected for v in versions)


@pytest.mark.parametrize("kind", [Job, NumberedJob])
def test_moves_and_edits_in_place_keep_each_tag_without_a_warning(kind, caplog):
    steps = ["move", "move", "edit", "share", "remove"]
    assert [seed for seed in range(SEEDS) if not has_right_tags(seed, kind, steps)] == []
    assert not caplog.records


@pytest.mark.parametrize(
    ("kind", "steps"),
    [(Job, ["move", "edit", "share", "new"]), (NumberedJob, ["move", "remove", "new", "copy"])],
)
def test_each_tag_ends_on_its_own_object_or_there_is_a_warning(kind, steps, caplog):
    silent, quiet_count = [], 0
    for seed in range(SEEDS):
        guess_log.cache_clear()
        caplog.clear()
        try:
            is_right = has_right_tags(seed, kind, steps)
        except InvalidRequest:
            continue
        quiet_count += not caplog.records
        if not (is_right or caplog.records):
            silent.append(seed)
    assert not silent
    assert quiet_count > SEEDS / 4
