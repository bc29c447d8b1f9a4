"""Each object that a user can hold says what it stands for, without secrets or requests."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import dataclass
from functools import partial
from pkgutil import resolve_name

import pytest
import trio

import dynamo_py
from dynamo_py import aio, sync
from dynamo_py.sync import calls


@dataclass
class Order:
    city: str


def handles(store) -> dict[str, object]:
    """Return the objects that take no request to create, by their expected repr."""
    orders = store.bucket("sorted/orders", codec="json")
    return {
        "<Bucket 'sorted/orders' codec='json'>": orders,
        "<Bucket 'o' model=Order resolver=fields>": store.bucket(
            "o", model=Order, resolver="fields"
        ),
        "<Bucket 'o' codec='raw' resolver=partial>": store.bucket(
            "o", resolver=partial(max, default="a secret")
        ),
        "<Counter 'ann' in 'sorted/orders'>": orders.counter("ann"),
        "<SetOf b'\\xff' in 'sorted/orders'>": orders.set_of(b"\xff"),
        "<MapOf 'ann' in 'sorted/orders'>": orders.map("ann"),
        "<MapChange 'ann' in 'sorted/orders'>": orders.map("ann").change(),
        "<Scanned 'sorted/orders'>": orders.scan(),
        "<Scanned 'sorted/orders' prefix='ann/' reverse>": orders.scan("ann/", reverse=True),
        "<Scanned 'sorted/orders' index='city'>": orders.find("city", "Oslo"),
        "<Changes 'sorted/orders' prefix='ann/' follow=True>": orders.changes(prefix="ann/"),
        "<Lease 'nightly' not acquired>": store.lock("nightly"),
        "<part 1 of 2 of 'sorted/orders'>": orders.parts(2)[0],
    }


def check_store(store, location: str) -> None:
    shown = handles(store) | {
        f"<Store {location}>": store,
        f"<Admin {location}>": store.admin,
        f"<LowLevelClient {location}>": store.low_level,
    }
    assert [repr(each) for each in shown.values()] == list(shown)


def test_no_public_class_has_the_default_repr():
    pytest.importorskip("griffe")  # The reference needs it, and the client does not.
    from api_reference import SECTIONS

    documented = [resolve_name(f"dynamo_py.{name}") for each in SECTIONS.values() for name in each]
    exported = [
        getattr(module, name) for module in (dynamo_py, sync, aio) for name in module.__all__
    ]
    wrappers = [each for each in vars(calls).values() if inspect.getmodule(each) is calls]
    classes = {each for each in (*documented, *exported, *wrappers) if inspect.isclass(each)}
    classes |= {
        each for kind in classes if inspect.isabstract(kind) for each in kind.__subclasses__()
    }
    concrete = {each for each in classes if not inspect.isabstract(each)} - {dynamo_py.ValueCodec}
    assert [each for each in concrete if each.__repr__ is object.__repr__] == []


@pytest.fixture(params=["memory", "directory", pytest.param("shared", marks=pytest.mark.slow)])
def embedded(request, tmp_path):
    """The arguments of `open_node`, and the location that its store shows."""
    if request.param == "memory":
        return {"data_dir": None}, "in memory"
    is_shared = request.param == "shared"
    location = f"in {str(tmp_path)!r}{', shared' if is_shared else ''}"
    return {"data_dir": tmp_path, "shared": is_shared, "partitions": 4}, location


def test_the_objects_of_a_synchronous_node(embedded):
    options, location = embedded
    with sync.open_node(**options) as node:
        check_store(node.store, location)
    assert repr(node) == f"<EmbeddedNode of <Store {location}, closed>>"


def test_the_objects_of_an_asyncio_node(embedded):
    options, location = embedded

    async def main():
        async with aio.open_node(**options) as node:
            check_store(node.store, location)
        assert repr(node) == f"<EmbeddedNode of <Store {location}, closed>>"

    asyncio.run(main())


async def test_the_objects_of_a_trio_node(embedded):
    options, location = embedded
    async with dynamo_py.open_node(**options) as node:
        check_store(node.store, location)
    assert repr(node) == f"<EmbeddedNode of <Store {location}, closed>>"


def test_the_objects_of_a_cluster_send_no_request(cluster_elsewhere):
    address = cluster_elsewhere.addresses[0]

    async def main():
        async with dynamo_py.connect(address) as store:
            check_store(store, f"cluster 'dynamo' at {address}")

    trio.run(main)
    assert cluster_elsewhere.asked == []


def test_a_lease_a_transaction_and_the_fields_of_a_map_show_their_state(dynamo_store):
    with dynamo_store.lock("nightly", ttl=30) as lease:
        assert repr(lease).startswith("<Lease 'nightly' held for ")
        dynamo_store.advance_clock(31)
        assert repr(lease) == "<Lease 'nightly' expired>"
    assert repr(lease) == "<Lease 'nightly' released>"

    seats = dynamo_store.bucket("strong/seats")

    def sell(tx):
        tx.write(seats, "14C", b"a secret")
        assert repr(tx) == "<Transaction open reads=0 writes=1>"
        return tx

    assert repr(dynamo_store.transaction(sell)) == "<Transaction ended reads=0 writes=1>"
    with seats.map("ann").change() as fields:
        home = fields.map("home")
        shown = [home, home.counter("a"), home.set_of("b"), home.register("c"), home.flag("d")]
    assert str(shown) == (
        "[<MapField 'home'>, <CounterField 'home.a'>, <SetField 'home.b'>, <Register 'home.c'>,"
        " <Flag 'home.d'>]"
    )
