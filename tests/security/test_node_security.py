"""A node's certificates while it runs: they are changed, they expire, or there are none."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from builders import build_node_security
from certificates import HOSTS, new_authority, signed_authority, write_node
from dynamo_py.config import SecurityConfig
from dynamo_py.errors import DynamoError, InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.net.security.authority import Authority
from dynamo_py.net.security.node_keys import REVOKED
from dynamo_py.net.security.node_names import NODE_NAMES, fingerprint
from dynamo_py.net.security.node_security import LOOK_S
from dynamo_py.net.tcp.real_environment import TcpTransport
from dynamo_py.net.tcp.sockets import Endpoint
from dynamo_py.runtime.environment import Certificate, Connection, Environment
from dynamo_py.runtime.loop.event_loop import current_phases
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.wire.handshake import PEER

DAY_S = 86_400


class Running:
    """The security of a node, in a loop whose time the test moves."""

    def __init__(self, directory=None, mode=None) -> None:
        self.now_s = datetime.now(UTC).timestamp()
        config = SecurityConfig(directory=directory and str(directory), mode=mode)
        self.security = build_node_security(config, wall_ms=lambda: int(self.now_s * 1000))

    def warnings(self, *addresses: str) -> str:
        return "; ".join(self.security.warnings({str(k): a for k, a in enumerate(addresses)}))


async def in_place(work):
    """An `Offload` without threads."""
    await trio.lowlevel.checkpoint()
    return work()


async def test_files_that_have_changed_are_used_and_broken_ones_reported_once_they_stay(
    tmp_path, autojump_clock, nursery, caplog
):
    authority = new_authority()
    running, refused = Running(write_node(tmp_path, authority)), [0]
    first = running.security.keys
    nursery.start_soon(running.security.run, in_place, {}, partial(refused.append, 1))
    await trio.sleep(1.5 * LOOK_S)
    assert running.security.keys is first

    # As when files are replaced one after the other, and somebody looks in between.
    (tmp_path / "tls.crt").write_bytes(authority.sign_node("other", HOSTS).certificate)
    await trio.sleep(LOOK_S)
    assert running.security.keys is first
    assert running.warnings() == ""
    await trio.sleep(LOOK_S)
    assert running.security.keys is first
    assert "new certificates cannot be used: " in running.warnings()
    assert "key values mismatch" in running.warnings()

    assert refused == [0]
    write_node(tmp_path, authority)
    await trio.sleep(LOOK_S)
    assert refused == [0, 1]
    assert running.security.keys is not first
    assert running.warnings() == ""
    reported = [record.getMessage() for record in caplog.records]
    assert len([line for line in reported if "cannot be used" in line]) == 1


@pytest.mark.parametrize(
    ("days", "words"),
    [
        (31, ""),
        (29.5, "expires in 29 days"),
        (0.5, "expires in less than a day"),
        (-1, "has expired on"),
    ],
)
def test_a_certificate_that_expires_within_thirty_days_is_a_warning(tmp_path, days, words):
    authority = new_authority()
    running = Running(write_node(tmp_path, authority, authority.sign_node("n", HOSTS, days=90)))
    running.now_s += (90 - days) * DAY_S
    expires_s = running.security.metrics()["certificate_expires_timestamp_seconds"]
    assert expires_s == pytest.approx(running.now_s + days * DAY_S, abs=60)
    assert words in running.warnings()
    assert bool(words) == bool(running.warnings())


def test_a_node_cannot_use_its_certificate_once_the_signer_has_expired(tmp_path):
    authority = signed_authority("short-lived")
    files = write_node(tmp_path, authority, authority.sign_node("n", HOSTS, days=90))
    running, off = Running(files), Running(files, mode="off")
    assert running.security.why_unusable() == ""
    running.now_s = off.now_s = running.now_s + 10 * DAY_S
    assert "has expired" in running.security.why_unusable()
    assert off.security.why_unusable() == ""


def test_a_client_whose_certificate_expires_soon_is_a_warning_until_he_shows_a_new_one(tmp_path):
    authority = new_authority()
    running = Running(write_node(tmp_path, authority))

    def show(days: float) -> None:
        signed = x509.load_pem_x509_certificate(authority.sign_user("al", days=days).certificate)
        shown = running.security.read_certificate([signed.public_bytes(Encoding.DER)])
        assert shown[:2] == Certificate("al", is_node=False)[:2]

    show(5.5)
    assert "al with which a client connects expires in 5 days" in running.warnings()
    assert "dyn-cli security renew DIR --user al)" in running.warnings()
    show(365)
    assert not running.warnings()


def shown_by(signed, *signers):
    """The certificates of a side that has shown one, as DER."""
    pems = [signed.certificate, *(each.certificate for each in signers)]
    return [x509.load_pem_x509_certificate(pem).public_bytes(Encoding.DER) for pem in pems]


def test_what_a_revoked_authority_has_signed_counts_no_more(tmp_path):
    root = signed_authority("root")
    department = signed_authority("department", root)
    files = write_node(tmp_path, root, root.sign_node("n", HOSTS))
    revoked = x509.load_pem_x509_certificate(department.certificate)
    (files / REVOKED).write_bytes(root.revoke(revoked, None))
    security = Running(files).security
    for sign in (lambda by: by.sign_user("al"), lambda by: by.sign_node("n2", HOSTS)):
        good = security.read_certificate(shown_by(sign(root), root))
        assert security.why_refused(good) == ""
        bad = security.read_certificate(shown_by(sign(department), department, root))
        assert security.why_refused(bad) == "was revoked"


def test_a_certificate_makes_a_node_if_it_has_a_name_that_counts(tmp_path):
    authority = new_authority()
    files = write_node(tmp_path, authority)
    others = {
        "a node": authority.sign_node("n2", ["n2", HOSTS[-1].upper()]),
        "a printer": authority.sign_node("printer", ["n2", "printer.example.com"]),
    }

    def nodes(*names: str) -> set[str]:
        config = SecurityConfig(directory=str(files), node_names=names)
        security = build_node_security(config, wall_ms=lambda: int(time.time() * 1000))
        found = set()
        for name, signed in others.items():
            shown = security.read_certificate(shown_by(signed))
            with suppress(WrongState):
                security.check(SimpleNamespace(certificate=shown, is_encrypted=True), PEER)
                found.add(name)
        assert bool(security.warnings({})) == (not security.keys.node_names)
        return found

    assert nodes() == {"a node"}
    others["its former certificate"] = others["a printer"]
    (files / NODE_NAMES).write_text(f"{HOSTS[-1]}\n{fingerprint_of(others['a printer'])}\n")
    assert len(nodes()) == 3
    (files / NODE_NAMES).unlink()
    assert len(nodes()) == 3
    assert nodes(HOSTS[-1]) == {"a node"}
    with pytest.raises(InvalidRequest, match="has no name of this node's own certificate, which"):
        nodes("printer.example.com")


def test_a_name_that_fits_no_host_is_a_warning(tmp_path):
    authority = new_authority()
    signed = authority.sign_node("n", ["*.nodes", *HOSTS])
    running = Running(write_node(tmp_path, authority, signed))
    assert "names *.nodes, which fits no host" in running.warnings()


async def test_a_certificate_that_expires_has_connections_looked_at_again(
    tmp_path, autojump_clock, nursery
):
    authority = new_authority()
    running = Running(write_node(tmp_path, authority))
    looks: list[str] = []
    users = [
        running.security.read_certificate(shown_by(authority.sign_user("al", days=days)))
        for days in (1, 2)
    ]

    def look() -> None:
        looks.append("+".join(running.security.why_refused(each) for each in users))

    look()
    nursery.start_soon(running.security.run, in_place, {}, look)
    for _ in range(3):
        await trio.sleep(2.5 * LOOK_S)
        running.now_s += DAY_S
    assert looks == ["+", "has expired+", "has expired+has expired"]


def fingerprint_of(signed) -> str:
    return fingerprint(x509.load_pem_x509_certificate(signed.certificate))


async def test_a_revocation_list_whose_next_one_is_due_is_a_warning(
    tmp_path, autojump_clock, nursery, caplog
):
    days = 2
    authority = Authority.create("test", datetime.now(UTC), days=days)  # Its lists end with it.
    files = write_node(tmp_path, authority, authority.sign_node("n", HOSTS, days=90))
    lost = x509.load_pem_x509_certificate(authority.sign_user("al").certificate)
    (files / REVOKED).write_bytes(authority.revoke(lost, None))
    running = Running(files)
    assert running.security.metrics()["revocation_lists_outdated"] == 0
    assert "revocation list" not in running.warnings()
    running.now_s += (days + 1) * DAY_S
    assert running.security.metrics()["revocation_lists_outdated"] == 1
    assert "the revocation list of CN=test in crl.pem is out of date" in running.warnings()
    nursery.start_soon(running.security.run, in_place, {}, pytest.fail)
    await trio.sleep(2.5 * LOOK_S)
    reported = [record.getMessage() for record in caplog.records]
    assert len([line for line in reported if "revocation list out of date" in line]) == 1


def test_a_node_that_other_machines_reach_without_security_is_a_warning(tmp_path):
    files = write_node(tmp_path, new_authority())
    assert not Running().warnings("127.0.0.1:7700", "[::1]:7701", "localhost:7702")
    assert "whoever reaches this node at port 7700 can read" in Running().warnings("0.0.0.0:7700")
    assert "security.mode=required" in Running(files, "optional").warnings("10.0.0.1:7700")
    assert not Running(files).warnings("0.0.0.0:7700")


async def test_an_address_that_a_name_has_led_to_may_have_a_certificate_for_that_name(
    tmp_path, nursery
):
    """A name may stand for several nodes, which are connected to one by one."""

    async def look_up(address: str) -> list[str]:
        return [Endpoint(address, "127.0.0.1")]

    async def serve() -> None:
        with suppress(trio.ClosedResourceError):
            while True:
                nursery.start_soon(do_handshake, await listening.accept())

    async def do_handshake(connection: Connection) -> None:
        try:
            with suppress(DynamoError):
                await connection.receive_some(1)
        finally:
            with trio.CancelScope(shield=True):
                await connection.aclose()

    authority = new_authority()
    signed = authority.sign_node("nodes", ["store.example"])
    security = Running(write_node(tmp_path, authority, signed), "required").security
    clock = clock_and_random()
    secure = security.around(
        Environment(
            clock.clock, clock.random, TcpTransport(), in_place, current_phases, look_up=look_up
        )
    )
    listening = await secure.transport.listen("127.0.0.1:0")
    nursery.start_soon(serve)
    with pytest.raises(NodeUnavailable, match="certificate"):
        await secure.transport.connect(listening.address)
    await secure.look_up(f"store.example:{listening.address.rpartition(':')[2]}")
    await secure.look_up(listening.address)
    connection = await secure.transport.connect(listening.address)
    assert connection.is_encrypted
    await connection.aclose()
    await trio.testing.wait_all_tasks_blocked(0.01)
    await listening.aclose()
