"""Properties of buckets merge to one map on all nodes, and fill in what requests leave open."""

from __future__ import annotations

import mmh3
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.cluster.maps.buckets import (
    NO_BUCKETS,
    NO_PROPERTIES,
    BucketMap,
    apply_put_defaults,
    apply_read_defaults,
    is_last_write_wins,
)
from dynamo_py.config import BUCKETS_MAX
from dynamo_py.errors import InvalidRequest, WrongState
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties, SetBucket
from dynamo_py.wire.client.values import ALL, MAJORITY, Put, Quorum

CARTS = BucketProperties(r=1, w=ALL, dw=2, pr=1, pw=MAJORITY, resolver="cart", ttl_ms=5000)

SOME = (NO_PROPERTIES, CARTS, BucketProperties(r=1), BucketProperties(r=2, codec="json"))
OPEN = Quorum()

entries = st.lists(
    st.tuples(st.sampled_from(["a", "b", "ü"]), st.integers(1, 3), st.sampled_from(SOME)).map(
        BucketEntry._make
    ),
    max_size=6,
)


def map_of(**properties: BucketProperties) -> BucketMap:
    return BucketMap([BucketEntry(name, 1, each) for name, each in properties.items()])


def put(value: bytes | None = b"v", *, quorum: Quorum = OPEN, ttl_ms: int = 0) -> Put:
    return Put(b"carts\0k", value, b"", bytes(16), 0, quorum, 0, ttl_ms=ttl_ms)


def changed(known: BucketMap, change: SetBucket) -> BucketEntry:
    return known.changed(change, replicas=3)


# --- merging -----------------------------------------------------------------------------------


@given(entries, entries, entries)
def test_merging_is_commutative_associative_and_idempotent(a, b, c):
    one = NO_BUCKETS.merged(a).merged(b).merged(c)
    other = NO_BUCKETS.merged(c).merged(NO_BUCKETS.merged(b).merged(a).entries).merged(a)
    assert one.entries == other.entries
    assert one.digest == other.digest
    assert one.merged(a) is one
    one._check()


@given(entries, entries)
def test_equal_maps_have_equal_digests_and_others_have_others(a, b):
    one, other = NO_BUCKETS.merged(a), NO_BUCKETS.merged(b)
    assert (one.digest == other.digest) == (one.entries == other.entries)


def test_the_higher_version_wins_in_any_order():
    old, young = BucketEntry("a", 1, CARTS), BucketEntry("a", 2, NO_PROPERTIES)
    for order in ([old, young], [young, old]):
        assert NO_BUCKETS.merged(order).entries == [young]


def test_the_digest_of_an_empty_map_is_0():
    assert NO_BUCKETS.digest == 0
    assert map_of(a=NO_PROPERTIES).digest != 0


# --- looking up --------------------------------------------------------------------------------


def test_a_key_is_looked_up_by_its_bucket_alone():
    known = map_of(carts=CARTS, ü=BucketProperties(r=2))
    assert known.properties_of_key(b"carts\0alice") == CARTS
    assert known.properties_of_key("ü\0k".encode()) == BucketProperties(r=2)
    assert known.properties_of_key(b"carts\0") == CARTS, "the prefix of a scan"
    for key in (b"carts2\0k", b"cart\0carts\0", b"carts", b"", b"\xff\0k"):
        assert known.properties_of_key(key) == NO_PROPERTIES


def test_a_type_decides_what_the_properties_of_its_buckets_leave_open():
    of_type = BucketProperties(r=1, resolver="last_write_wins", http="{}")
    known = map_of(**{"maps/": of_type, "maps/users": BucketProperties(r=2)})
    assert known.properties_of("maps/users") == BucketProperties(r=2, resolver="last_write_wins")
    assert known.properties_of("maps/others").r == known.properties_of_key(b"maps/a/b\0k").r == 1
    assert known.properties_of("maps") == known.properties_of("map/") == NO_PROPERTIES


def test_one_type_is_there_from_the_start_until_it_is_changed():
    for known in (NO_BUCKETS, map_of(carts=CARTS)):
        assert known.properties_of("no_siblings/b").resolver == "last_write_wins"
        assert known.properties_of("no_siblings") == NO_PROPERTIES
    known = map_of(**{"no_siblings/": BucketProperties(r=1)})
    assert known.properties_of("no_siblings/b") == BucketProperties(r=1)


def test_a_first_change_keeps_what_the_type_has_from_the_start():
    entry = BucketMap().changed(SetBucket("no_siblings/", r=1), replicas=3)
    assert entry.properties == BucketProperties(r=1, resolver="last_write_wins")


def test_entries_without_properties_of_http_clients_have_the_digest_of_release_0_1():
    entries = [["a", 1, list(CARTS)[:8]]]
    assert map_of(a=CARTS).digest == mmh3.hash64(msgspec.msgpack.encode(entries), signed=False)[0]
    assert map_of(a=CARTS).digest != map_of(a=CARTS._replace(http="{}")).digest


# --- changing ----------------------------------------------------------------------------------


def test_release_0_2_keeps_indexes_among_the_properties_of_http_clients():
    known_to_0_2 = 9
    kept = SetBucket("b", codec="json", http='{"search":true}', indexed="city,age")
    entry = BucketMap().changed(kept, replicas=3)
    assert len(entry.properties) == known_to_0_2
    assert entry.properties.indexed == "city,age"
    assert BucketMap([entry]).indexed() == {("b", "city"): "json", ("b", "age"): "json"}
    after = BucketMap([entry]).changed(SetBucket("b", indexed=""), replicas=3)
    assert after.properties.http == '{"search":true}'


@pytest.mark.parametrize(
    ("bucket", "index"),
    [("b", "a,,b"), ("b", "a, b"), ("b", "a,a"), ("b", "i:age_int"), ("b/", "a")],
)
def test_an_index_names_fields_of_one_bucket(bucket, index):
    with pytest.raises(InvalidRequest, match="index"):
        BucketMap().changed(SetBucket(bucket, codec="json", indexed=index), replicas=3)


def test_a_change_keeps_the_properties_that_it_does_not_name():
    entry = changed(map_of(carts=CARTS), SetBucket("carts", r=0, codec="json"))
    assert entry == BucketEntry("carts", 2, CARTS._replace(r=0, codec="json"))


def test_a_change_raises_the_version_only_if_it_changes_something():
    assert changed(NO_BUCKETS, SetBucket("a", w=3)) == BucketEntry("a", 1, BucketProperties(w=3))
    assert changed(NO_BUCKETS, SetBucket("a", w=0)).version == 0
    known = map_of(carts=CARTS)
    assert changed(known, SetBucket("carts", resolver="cart")) == known.get("carts")


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (SetBucket("", r=1), "a bucket's name"),
        (SetBucket("a\0b", r=1), "a bucket's name"),
        (SetBucket("a" * 257, r=1), "a bucket's name"),
        (SetBucket("a", r=4), "r=4: it can be 1 to 3"),
        (SetBucket("a", pw=-4), "pw=-4"),
        (SetBucket("a", resolver="mine"), "last_write_wins, union, cart"),
        (SetBucket("a", codec="pickle"), "json, cbor"),
    ],
)
def test_names_and_values_that_are_not_allowed_are_refused(change, error):
    with pytest.raises(InvalidRequest, match=error):
        changed(NO_BUCKETS, change)


def test_an_unknown_resolver_of_a_newer_node_does_not_block_other_changes():
    known = map_of(a=BucketProperties(resolver="newer"))
    assert changed(known, SetBucket("a", r=1)).properties.resolver == "newer"


def test_a_bucket_beyond_the_limit_is_refused_but_a_known_one_can_change():
    known = BucketMap([BucketEntry(f"b{k}", 1, BucketProperties(r=1)) for k in range(BUCKETS_MAX)])
    with pytest.raises(WrongState, match=str(BUCKETS_MAX)):
        changed(known, SetBucket("one more", r=1))
    assert changed(known, SetBucket("b7", r=2)).version == 2


@pytest.mark.slow
def test_an_admin_of_a_bucket_type_leaves_room_for_the_properties_of_other_buckets():
    known = BucketMap()

    def set_one(bucket: str, within: bytes) -> None:
        nonlocal known
        change = SetBucket(bucket, r=1)
        known = known.merged([known.changed(change, replicas=3, within=(within,))])

    for number in range(BUCKETS_MAX // 2):
        set_one(f"maps/{number}", b"maps/")
    with pytest.raises(WrongState, match="ask an admin of everything"):
        set_one("maps/another", b"maps/")
    set_one("carts", b"carts\0")
    set_one("maps/another", b"")


# --- using -------------------------------------------------------------------------------------


def test_a_put_gets_the_buckets_values_where_it_leaves_them_open():
    open_put = apply_put_defaults(CARTS, put())
    assert (open_put.quorum, open_put.ttl_ms) == (Quorum(ALL, 2, MAJORITY), 5000)
    closed_put = put(quorum=Quorum(1, 1, 1), ttl_ms=7)
    assert apply_put_defaults(CARTS, closed_put) == closed_put
    assert apply_put_defaults(NO_PROPERTIES, closed_put) is closed_put


def test_a_delete_gets_no_ttl():
    assert apply_put_defaults(CARTS, put(None)).ttl_ms == 0


def test_a_read_gets_the_buckets_values_where_it_leaves_them_open():
    assert apply_read_defaults(CARTS, Quorum()) == Quorum(1, 0, 1)
    assert apply_read_defaults(CARTS, Quorum(2, 0, 2)) == Quorum(2, 0, 2)


def test_last_write_wins_is_a_resolver():
    assert is_last_write_wins(BucketProperties(resolver="last_write_wins"))
    assert not is_last_write_wins(CARTS)
