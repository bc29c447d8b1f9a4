"""Who has connected is found by a credential, and nobody learns anything by trying."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from hashlib import sha256
from random import Random

import pytest
import trio

from builders import build_authentication
from dynamo_py.cluster.maps.access import NOBODY, TOKEN, AccessMap
from dynamo_py.errors import Overloaded, PermissionDenied
from dynamo_py.runtime.environment import Certificate
from dynamo_py.server.access import authentication
from dynamo_py.server.access.authentication import (
    CHECK_S,
    CHECKS_OF_HOST_MAX,
    CHECKS_WAITING_MAX,
    FAILURES_OF_HOST,
    FAILURES_PERIOD_S,
    NICENESS,
    NICENESS_OF_MANY,
    OWNER,
    FailedLogins,
    hashed_password,
    host_of,
    is_password,
)

CHEAP = (1, 1, 1)
FAILURES_MAX = 3
HERE, ELSEWHERE = "10.0.0.7:5000", "10.0.0.8:5000"


class Node:
    """What the authentication of a node has around it."""

    def __init__(self) -> None:
        known = NOBODY.merged([NOBODY.added("ann")])
        known = known.merged([known.given_to("ann", TOKEN, sha256(b"t0ken").digest())])
        self.access: AccessMap = known
        self.set_password("ann", "correct")
        self.checks = 0
        self.check_s = 0.1
        self.failures: list[tuple[str, str]] = []
        self.authentication = build_authentication(
            lambda: self.access,
            self.offload,
            Random(1),
            monotonic=trio.current_time,
            failures_max=lambda: FAILURES_MAX,
            own_token="owner's",
            on_failure=lambda user, remote: self.failures.append((user, remote)),
        )

    def set_password(self, user: str, password: str) -> None:
        hashed = hashed_password(password, b"salt", CHEAP)
        self.access = self.access.merged([self.access.with_password(user, hashed)])

    async def offload(self, work):
        self.checks += 1
        await trio.sleep(self.check_s)
        return work()

    async def log_in(self, credential: str, remote: str = HERE) -> str:
        return (await self.authentication.log_in(credential, remote)).user


@pytest.fixture
def node(monkeypatch) -> Node:
    monkeypatch.setattr(authentication, "SCRYPT", CHEAP)
    return Node()


async def test_a_password_a_token_and_a_certificate_each_show_who_it_is(node, autojump_clock):
    assert await node.log_in("ann:correct") == "ann"
    assert await node.log_in("token:t0ken") == "ann"
    assert await node.log_in("token:owner's") == OWNER
    assert node.authentication.of_certificate(Certificate("ann", is_node=False)).user == "ann"


async def test_a_wrong_password_and_an_unknown_user_have_one_answer_after_the_same_time(
    node, autojump_clock
):
    answers = []
    for credential in ("ann:wrong", "bob:wrong"):
        before = node.checks
        with pytest.raises(PermissionDenied) as refused:
            await node.log_in(credential)
        answers.append((refused.value.message, node.checks - before))
    assert answers[0] == answers[1]
    assert node.failures == [("ann", HERE), ("", HERE)], "a wrong name may be a password"


@pytest.mark.parametrize(
    "credential", ["token:wrong", "ann:", "ann", "", ":", "token:", "ann:\ud800"]
)
async def test_an_unknown_credential_is_refused(node, autojump_clock, credential):
    with pytest.raises(PermissionDenied, match="login refused"):
        await node.log_in(credential)


@pytest.mark.parametrize("certificate", [Certificate("bob", False), Certificate("ann", True)])
async def test_a_certificate_of_a_node_or_of_nobody_known_is_no_users(
    node, autojump_clock, certificate
):
    with pytest.raises(PermissionDenied, match="login refused: the certificate is that of"):
        node.authentication.of_certificate(certificate)


async def test_a_right_password_is_checked_once_until_it_is_changed(node, autojump_clock):
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(node.log_in, "ann:correct")
    await node.log_in("ann:correct")
    assert node.checks == 1
    login = await node.authentication.log_in("ann:correct", HERE)
    node.set_password("ann", "another")
    assert not node.authentication.is_valid(login)
    with pytest.raises(PermissionDenied):
        await node.log_in("ann:correct")


async def test_a_check_that_is_broken_off_refuses_nobody_else(node, autojump_clock):
    async with trio.open_nursery() as nursery:
        with trio.move_on_after(0.05):
            nursery.start_soon(node.log_in, "ann:correct")
            await node.log_in("ann:correct")
    assert await node.log_in("ann:correct") == "ann"


async def test_a_login_that_waits_too_long_is_refused_and_counts_as_no_failure(
    node, autojump_clock
):
    node.check_s = CHECK_S - 1
    answers = []

    async def log_in(user: str) -> None:
        try:
            await node.log_in(f"{user}:wrong")
        except (PermissionDenied, Overloaded) as error:
            answers.append(type(error))

    async with trio.open_nursery() as nursery:
        for number in range(CHECKS_OF_HOST_MAX + 1):
            nursery.start_soon(log_in, f"user {number}")
    assert answers.count(Overloaded) == 1
    assert node.authentication.metrics()["logins_failed_total"] == CHECKS_OF_HOST_MAX


async def test_wrong_passwords_from_one_host_delay_nobody_at_another(node, autojump_clock):
    async def guess(number: int) -> None:
        with suppress(PermissionDenied, Overloaded):
            await node.log_in(f"user {number}:wrong")

    async with trio.open_nursery() as nursery:
        for number in range(CHECKS_WAITING_MAX):
            nursery.start_soon(guess, number)
        await trio.sleep(node.check_s / 2)
        with pytest.raises(Overloaded, match=r"64 passwords from 10\.0\.0\.7 wait"):
            await node.log_in("one more:wrong")
        began_s = trio.current_time()
        assert await node.log_in("ann:correct", ELSEWHERE) == "ann"
        assert trio.current_time() - began_s == pytest.approx(node.check_s)


async def test_many_passwords_from_one_host_are_checked_at_the_lowest_priority(
    node, autojump_clock, monkeypatch
):
    seen = []
    monkeypatch.setattr(authentication, "is_password", lambda *args: seen.append(args[2]) or True)
    async with trio.open_nursery() as nursery:
        for credential, remote in (("ann:1", HERE), ("ann:2", HERE), ("ann:3", ELSEWHERE)):
            nursery.start_soon(node.log_in, credential, remote)
    assert sorted(seen) == [NICENESS, NICENESS_OF_MANY, NICENESS_OF_MANY]


def test_failures_are_counted_by_host_and_for_ipv6_by_network():
    remotes = ["10.0.0.7:1", "[::ffff:10.0.0.7]:1", "[2001:db8::1]:1", "2001:db8::2:1", "name:1"]
    known = "10.0.0.7", "10.0.0.7", "2001:db8::/64", "2001:db8::/64", "name"
    assert tuple(map(host_of, remotes)) == known


async def test_many_failures_are_followed_by_a_quick_refusal_that_names_the_bound(
    node, autojump_clock
):
    for _ in range(FAILURES_MAX):
        with pytest.raises(PermissionDenied):
            await node.log_in("ann:wrong")
    checks = node.checks
    with pytest.raises(Overloaded, match=r"security\.failed_logins_max") as refused:
        await node.log_in("ann:wrong")
    assert node.checks == checks
    assert node.authentication.metrics()["logins_refused_total"] == 1
    assert await node.log_in("ann:correct", ELSEWHERE) == "ann"
    assert await node.log_in("ann:correct") == "ann", "a known one is never locked out"
    await trio.sleep(refused.value.retry_after)
    with pytest.raises(PermissionDenied):
        await node.log_in("ann:wrong")


async def test_parallel_connections_allow_no_more_wrong_passwords(node, autojump_clock):
    refused = []

    async def guess(number: int) -> None:
        try:
            await node.log_in(f"ann:wrong {number}")
        except (PermissionDenied, Overloaded) as error:
            refused.append(type(error))

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(guess, number)
    assert node.checks == FAILURES_MAX == refused.count(PermissionDenied)


async def test_a_host_that_tries_ever_new_users_is_refused_too(autojump_clock):
    failed = FailedLogins(trio.current_time)
    for number in range(FAILURES_OF_HOST):
        assert not failed.wait_s("host", "ann", 1)
        failed.record("host", f"user {number}")
    assert failed.wait_s("host", "ann", 1) == FAILURES_PERIOD_S
    assert not failed.wait_s("other host", "ann", 1)


def test_a_password_is_checked_at_a_lower_priority_that_others_do_not_inherit(monkeypatch):
    seen = []
    monkeypatch.setattr(authentication, "scrypt", lambda *_, **__: seen.append(priority()) or b"")
    before = priority()
    hashed = hashed_password("password", b"salt", CHEAP)
    is_password("guess", hashed)
    assert seen == [before, max(NICENESS, before)], "a new one is no guess"
    assert priority() == before


def priority() -> int:
    return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())


def test_a_password_hash_has_its_parameters():
    hashed = hashed_password("pässword", b"salt", (2, 8, 1))
    assert is_password("pässword", hashed)
    assert not is_password("password", hashed)
    assert "word" not in hashed
