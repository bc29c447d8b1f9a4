"""The merge of a bucket's indexes and properties, compared with the changes that nodes accepted."""

from __future__ import annotations

import itertools
import random

import pytest

from dynamo_py.backup.restore.bucket_plans import BucketPlan, change_message, listed, split
from dynamo_py.cluster.maps.buckets import NO_BUCKETS, BucketMap
from dynamo_py.cluster.maps.index_history import history_of
from dynamo_py.cluster.maps.versioned_map import DELETED_MAX
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.server.http.riak.properties import change_of, kept_in
from dynamo_py.wire.client.buckets import NO_PROPERTIES, BucketProperties, IndexChange, SetBucket


class MapOf04(BucketMap):
    def _merged_entry(self, lower, higher):
        return higher


def ensure(name: str, codec: str = "json") -> SetBucket:
    return SetBucket("b", index_change=IndexChange(name, True, codec))


def drop(name: str) -> SetBucket:
    return SetBucket("b", index_change=IndexChange(name, False, ""))


def after(known: BucketMap, *changes: SetBucket, **options) -> BucketMap:
    for change in changes:
        entry = known.changed(change, replicas=3, **options)
        if entry.version:
            known = known.merged([entry])
            assert known.get("b") == entry
    return known


def indexes(known: BucketMap) -> set[str]:
    return set(known.properties_of("b").indexes)


def converge(maps: list[BucketMap]) -> None:
    for one, other in [*itertools.permutations(range(len(maps)), 2)] * 2:
        maps[one] = maps[one].merged(maps[other].whole)
    assert len({each.digest for each in maps}) == 1


def test_the_last_event_of_each_index_and_the_last_property_win_in_any_order_of_merges() -> None:
    for seed in range(60):
        rng, maps = random.Random(seed), [NO_BUCKETS] * 3 + [MapOf04()]
        wanted, ttl_ms = set(), 0
        for now_ms in range(1000, 40_000, 1000):
            at, name = rng.randrange(3), rng.choice("abcd")
            if rng.random() < 0.3:
                change, ttl_ms = SetBucket("b", ttl_ms=now_ms, indexed=""), now_ms
            elif name in indexes(maps[at]):
                change, wanted = drop(name), wanted - {name}
            else:
                change, wanted = ensure(name), wanted | {name}
            is_settled = len({each.digest for each in maps}) == 1
            maps[at] = after(
                maps[at], change, now_ms=now_ms, version_min=now_ms, is_settled=is_settled
            )
            one, other = rng.sample(range(4), 2)
            maps[one] = maps[one].merged(maps[other].whole)
            if rng.random() < 0.15:
                converge(maps)
                properties = maps[3].properties_of("b")
                assert (indexes(maps[3]), properties.ttl_ms) == (wanted, ttl_ms), seed
                assert properties.codec or not wanted


@pytest.mark.parametrize("older", [[], [MapOf04()]])
def test_the_last_change_of_each_property_wins_in_any_order_of_merges(older) -> None:
    values = {"r": (0, 1, 2), "w": (0, 2, 3), "ttl_ms": (0, 5, 9), "indexed": ("", "a", "a,c")}
    for seed in range(60):
        rng, wanted = random.Random(seed), NO_PROPERTIES._replace(codec="json")
        maps = [after(NO_BUCKETS, SetBucket("b", codec="json"))] * 3 + older
        for now_ms in range(1000, 30_000, 1000):
            at, names = rng.randrange(3), rng.sample(sorted(values), rng.choice([1, 1, 2]))
            given = {name: rng.choice(values[name]) for name in names}
            before, change = maps[at], SetBucket("b", **given)
            maps[at] = after(before, change, version_min=now_ms, by_property=True)
            if maps[at] is not before:
                wanted = wanted.with_indexed(given.pop("indexed", wanted.indexed))._replace(**given)
            one, other = rng.sample(range(len(maps)), 2)
            maps[one] = maps[one].merged(maps[other].whole)
            if rng.random() < 0.15 and not older:
                converge(maps)
                assert maps[0].properties_of("b") == wanted, seed
        converge(maps)


def merge_of(known: BucketMap, *sides: SetBucket) -> BucketProperties:
    maps = [after(known, change, by_property=True) for change in sides]
    converge(maps)
    return maps[0].properties_of("b")


def test_concurrent_changes_merge_into_properties_that_a_node_would_accept() -> None:
    merged = merge_of(NO_BUCKETS, SetBucket("b", resolver="fields"), SetBucket("b", codec="cbor"))
    assert (merged.resolver, merged.codec) == ("", "cbor")
    merged = merge_of(NO_BUCKETS, SetBucket("b", resolver="fields"), ensure("a", "cbor"))
    assert (merged.resolver, merged.codec) == ("", "cbor")
    known = after(NO_BUCKETS, SetBucket("b", codec="json"))
    merged = merge_of(known, SetBucket("b", indexed="a"), SetBucket("b", codec=""))
    assert (merged.indexed, merged.codec) == ("a", "json")
    merged = merge_of(NO_BUCKETS, ensure("a"), SetBucket("b", r=1), SetBucket("b", w=1))
    assert (merged.indexed, merged.codec, merged.r, merged.w) == ("a", "json", 1, 1)


def test_a_codec_can_be_unset_under_a_listed_index() -> None:
    changes = SetBucket("b", codec="json", indexed="a"), SetBucket("b", codec="")
    assert after(NO_BUCKETS, *changes, by_property=True).properties_of("b").codec == ""


def test_the_codec_of_a_dropped_index_outlasts_a_concurrent_change() -> None:
    changes = [[ensure("a"), drop("a")], [SetBucket("b", r=1)]]
    maps = [after(NO_BUCKETS, *each, by_property=True) for each in changes]
    converge(maps)
    assert maps[0].properties_of("b") == BucketProperties(r=1, codec="json")


def test_one_of_two_changes_of_the_same_properties_wins_as_a_whole() -> None:
    merged = merge_of(NO_BUCKETS, SetBucket("b", r=1, w=3), SetBucket("b", r=3, w=1))
    assert (merged.r, merged.w) in [(1, 3), (3, 1)]


def test_a_purged_property_does_not_return_beside_a_new_one() -> None:
    stale = after(NO_BUCKETS, SetBucket("b", ttl_ms=5), by_property=True)
    known = after(stale, SetBucket("b", ttl_ms=0), by_property=True)
    for number, r in itertools.product(range(DELETED_MAX), (1, 0)):
        known = known.merged([known.changed(SetBucket(f"b{number}", r=r), replicas=3)])
    known = known.with_floor(is_raised=True)
    assert known.get("b") is None
    maps = [stale, after(known, SetBucket("b", w=1), by_property=True)]
    converge(maps)
    assert maps[0].properties_of("b") == BucketProperties(w=1)


def test_a_repeated_call_changes_nothing() -> None:
    calls = SetBucket("b", codec="json", indexed="x"), ensure("a"), drop("c")
    known = after(NO_BUCKETS, ensure("c"), *calls)
    assert after(known, *calls) is known


def test_a_dropped_index_returns_only_if_a_later_list_names_it() -> None:
    both = after(NO_BUCKETS, SetBucket("b", codec="json", indexed="a,c"))
    known = after(both, drop("a")).merged(after(both, SetBucket("b", r=1)).whole)
    assert indexes(known) == {"c"}
    known = after(known, SetBucket("b", indexed="a"))
    assert indexes(known) == {"a"}
    assert indexes(after(known, SetBucket("b", indexed=""))) == set()


def test_a_list_that_release_0_4_has_set_keeps_the_ensured_indexes() -> None:
    known = after(NO_BUCKETS, ensure("new"))
    entry = known.get("b")
    older = entry._replace(version=2, properties=entry.properties.with_indexed("old"))
    maps = [after(known, ensure("x"), ensure("y")), MapOf04([older])]
    converge(maps)
    assert indexes(maps[0]) == {"old", "new", "x", "y"}


def test_drops_are_forgotten_only_once_all_members_know_them() -> None:
    stale = after(NO_BUCKETS, ensure("f0"))
    cycles = [change(f"f{n}") for n in range(250) for change in (ensure, drop)]
    known = after(stale, *cycles, is_settled=True)
    assert len(history_of(known.get("b")).times) == 1
    assert not indexes(after(stale, SetBucket("b", r=1)).merged(known.whole))
    with pytest.raises(WrongState, match="too many indexes"):
        after(stale, *(change(f"{n:0500}") for n in range(20) for change in (ensure, drop)))


def test_a_restore_brings_back_ensured_indexes_after_the_bucket_was_dropped() -> None:
    known = after(NO_BUCKETS, ensure("a"), SetBucket("b", indexed="listed"))
    saved = split(known.public_entries[0].properties)
    known = after(known, SetBucket("b", **NO_PROPERTIES._asdict()))
    assert known.public_entries[0].properties == NO_PROPERTIES
    known = after(known, ensure("later"), change_message("b", saved, saved))
    assert split(known.public_entries[0].properties) == saved
    assert indexes(after(known, SetBucket("b", indexed=""))) == {"a"}


def test_a_restore_does_not_report_ensured_indexes_as_an_http_property() -> None:
    saved = split(after(NO_BUCKETS, ensure("a")).public_entries[0].properties)
    names = BucketPlan("b", {}, saved, [], []).changed
    assert listed(saved, names) == "codec=json index=a [ensured indexes: a]"
    known = NO_BUCKETS
    for count, name in enumerate(names, 1):  # After a rejection, it sets one property at a time.
        known = after(known, change_message("b", {n: saved[n] for n in names[:count]}, [name]))
    assert split(known.public_entries[0].properties) == saved


def test_an_http_client_neither_sees_the_history_nor_undoes_a_concurrent_addition() -> None:
    change = change_of("b", {"backend": "x"}, NO_PROPERTIES, replicas=3)
    assert kept_in(after(NO_BUCKETS, ensure("a"), change), "b") == {"backend": "x", "index": "a"}


@pytest.mark.parametrize(
    "changes",
    [
        [ensure("a", "")],
        [ensure("a,b")],
        [ensure("")],
        [ensure("a" * 2000)],
        [ensure("a"), ensure("b", "cbor")],
        [ensure("a"), SetBucket("b", codec="")],
    ],
)
def test_an_index_that_could_not_work_is_rejected(changes) -> None:
    with pytest.raises(InvalidRequest):
        after(NO_BUCKETS, *changes)
