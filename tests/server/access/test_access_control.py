"""A node decides who may connect, and what each of them may do from then on."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from builders import build_authentication
from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.cluster.maps.access import NOBODY, TOKEN, AccessMap
from dynamo_py.errors import NodeUnavailable, PermissionDenied
from dynamo_py.runtime.environment import Certificate
from dynamo_py.server.access.access_control import AccessControl, KnownUsers
from dynamo_py.server.access.authentication import OWNER
from dynamo_py.wire.client.members import ClearChanges
from dynamo_py.wire.client.settings import SetConfig
from dynamo_py.wire.client.users import ADD, CHANGE, ChangeUser
from dynamo_py.wire.client.values import Get, Put, Quorum
from dynamo_py.wire.handshake import Login, hello_from_client
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ADMIN, READ

KEY = b"carts\0alice"
GET = Get(KEY, Quorum(), 0)
TRUST_S = 100.0


def view_of(up: int, members: int = 3, access: AccessMap = NOBODY) -> Any:
    units = FailureUnits(dict.fromkeys(range(members), ""), 3)
    return SimpleNamespace(up=range(up), units=units, remote={}, access=access)


def connection(*, certificate: Certificate | None = None, is_encrypted: bool = True) -> Any:
    return SimpleNamespace(remote="h:1", is_encrypted=is_encrypted, certificate=certificate)


class Guarded:
    """An `AccessControl`, with all around it."""

    def __init__(self) -> None:
        self.is_required = True
        self.recorded: list[tuple[str | None, str]] = []
        users = KnownUsers("root")
        audit: Any = SimpleNamespace(
            changed=lambda user, _, message, outcome, is_admin: self.recorded.append(
                (user, outcome)
            ),
            logged_in=lambda user, remote: self.recorded.append((user, "login")),
        )
        self.control = AccessControl(
            users,
            build_authentication(
                lambda: users.now,
                lambda work: trio.to_thread.run_sync(work),
                Random(1),
                monotonic=trio.current_time,
                failures_max=lambda: 10,
                own_token="owner's",
                on_login=audit.logged_in,
            ),
            audit,
            node="n1",
            monotonic=trio.current_time,
            is_required=lambda: self.is_required,
            trust_s=lambda: TRUST_S,
        )
        self.control.on_view(view_of(3))

    def ask(self, user: str | None, message: Message, answer: Message | None = None) -> object:
        """What the user gets."""
        answers: list[object] = []
        self.control.admit(user, "h:1", message, answers.append)(answer or Done())
        return answers[0]


@pytest.fixture
async def guarded() -> Guarded:
    return Guarded()


def with_reader() -> AccessMap:
    known = NOBODY.merged([NOBODY.added("ann")])
    return known.merged([known.given_to("ann", READ, KEY[:6])])


async def test_the_first_admin_is_there_until_the_cluster_has_users(guarded):
    login = guarded.control.authentication.of_certificate(Certificate("root", is_node=False))
    guarded.ask("root", ClearChanges())
    assert guarded.control.on_view(view_of(3, access=with_reader()))
    assert not guarded.control.is_valid(login)
    with pytest.raises(PermissionDenied):
        guarded.ask("root", GET)


async def test_a_changed_right_is_in_force_on_open_connections(guarded):
    known = with_reader()
    guarded.control.on_view(view_of(3, access=known))
    login = guarded.control.authentication.of_certificate(Certificate("ann", is_node=False))
    guarded.ask("ann", GET)
    known = known.merged([known.withdrawn("ann", READ, KEY[:6])])
    guarded.control.on_view(view_of(3, access=known))
    with pytest.raises(PermissionDenied, match="ann has no right to read bucket 'carts'"):
        guarded.ask("ann", GET)
    assert guarded.control.is_valid(login), "the user may still connect"
    guarded.control.on_view(view_of(3, access=known.merged([known.removed("ann")])))
    assert not guarded.control.is_valid(login)


async def test_a_get_that_was_allowed_allows_neither_a_put_nor_one_in_another_bucket(guarded):
    guarded.control.on_view(view_of(3, access=with_reader()))
    put, other = Put(KEY, None, b"", bytes(16), 0, Quorum(), 0), Get(b"cars\0a", Quorum(), 0)
    for denied in (put, other, put, other):
        guarded.ask("ann", GET)
        with pytest.raises(PermissionDenied):
            guarded.ask("ann", denied)


async def test_without_a_credential_nobody_enters_where_one_is_required(guarded):
    hello = hello_from_client(None, "client")
    with pytest.raises(PermissionDenied, match="needs a credential"):
        await guarded.control.log_in(connection(), hello)
    with pytest.raises(PermissionDenied, match="needs a credential"):
        guarded.ask(None, GET)


async def test_while_security_is_optional_anybody_may_do_all_but_make_users(guarded):
    guarded.is_required = False
    assert await guarded.control.log_in(connection(), hello_from_client(None, "client")) is None
    guarded.ask(None, GET)
    guarded.ask(None, ClearChanges())
    guarded.ask(None, SetConfig("", [("security.mode", "required")]))
    for lasting in (
        ChangeUser(ADD, "mallory", "password"),
        SetConfig("", [("security.node_names", "www.example.com")]),
    ):
        with pytest.raises(PermissionDenied, match="needs a credential"):
            guarded.ask(None, lasting)
    assert guarded.control.is_valid(None)
    guarded.is_required = True
    assert not guarded.control.is_valid(None)


async def test_a_user_sets_his_password_after_a_login_by_the_present_one_alone(guarded):
    known = with_reader()
    known = known.merged([known.given_to("ann", TOKEN, bytes(32))])
    former = known.with_password("ann", "former")
    known = known.merged([known.merged([former]).with_password("ann", "present"), former])
    guarded.control.on_view(view_of(3, access=known))
    change = ChangeUser(CHANGE, "ann", "password")

    def set_password(proof: AccessEntry | None) -> None:
        login = None if proof is None else Login("ann", proof)
        guarded.control.admit("ann", "h:1", change, lambda answer: None, login)

    set_password(known.password("ann"))
    for proof in (known.token(bytes(32)), known.user("ann"), former, None):
        with pytest.raises(PermissionDenied, match="log in by the present one"):
            set_password(proof)
    known = known.merged([known.given_to("ann", ADMIN, b"")])
    guarded.control.on_view(view_of(3, access=known))
    set_password(known.token(bytes(32)))


async def test_a_credential_on_a_plain_connection_is_refused_even_if_it_is_right(guarded):
    hello = hello_from_client(None, "client", credential="token:owner's")
    login = await guarded.control.log_in(connection(), hello)
    assert login is not None
    assert login.user == OWNER
    assert guarded.recorded == [(OWNER, "login")]
    with pytest.raises(PermissionDenied, match="change it"):
        await guarded.control.log_in(connection(is_encrypted=False), hello)


async def test_a_node_that_is_cut_off_trusts_what_it_knew_for_a_while(guarded, autojump_clock):
    guarded.control.on_view(view_of(3, access=with_reader()))
    await trio.sleep(10 * TRUST_S)
    guarded.control.on_view(view_of(2, access=with_reader()))
    await trio.sleep(10 * TRUST_S)
    guarded.ask("ann", GET)
    guarded.control.on_view(view_of(1, access=with_reader()))
    await trio.sleep(TRUST_S)
    guarded.ask("ann", GET)
    await trio.sleep(1)
    with pytest.raises(NodeUnavailable, match=r"security\.trust_s.*ask another node"):
        guarded.ask("ann", GET)
    guarded.ask(OWNER, GET)
    guarded.control.on_view(view_of(2, access=with_reader()))
    guarded.ask("ann", GET)


async def test_what_admins_do_is_recorded_with_its_outcome(guarded):
    guarded.ask("root", ClearChanges())
    guarded.ask("root", GET)
    guarded.control.on_view(view_of(3, access=with_reader()))
    with pytest.raises(PermissionDenied):
        guarded.ask("ann", ClearChanges())
    assert guarded.recorded == [("root", "done"), ("ann", "PermissionDenied")]
