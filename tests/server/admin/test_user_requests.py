"""Changes of users: a repeated one is carried out once, and never on somebody else's user."""

from __future__ import annotations

from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from builders import build_authentication
from dynamo_py.cluster.maps.access import NOBODY, AccessMap
from dynamo_py.errors import DeadlineExceeded, WrongState
from dynamo_py.server.admin.user_copies import UserCopies
from dynamo_py.server.admin.user_requests import UserRequests
from dynamo_py.wire.client.backups import GetAccess, RestoreAccess
from dynamo_py.wire.client.users import ADD, ChangeGrant, ChangeUser

pytestmark = pytest.mark.slow


class Cluster:
    """Users, and the node that changes them."""

    def __init__(self) -> None:
        self.users = SimpleNamespace(now=NOBODY)
        authentication = build_authentication(
            lambda: self.users.now,
            lambda work: trio.to_thread.run_sync(work),
            Random(1),
            monotonic=trio.current_time,
            failures_max=lambda: 10,
        )
        control: Any = SimpleNamespace(users=self.users, authentication=authentication)
        self.state = SimpleNamespace(access=NOBODY, decide=self._decide)
        membership: Any = SimpleNamespace(
            view=SimpleNamespace(
                is_single_node=True,
                require_support=lambda level, feature, if_unknown: None,
                members_last_seen_below=lambda level: [],
            ),
            state=self.state,
            purge_deleted=trio.lowlevel.checkpoint,
            fetch_state=trio.lowlevel.checkpoint,
            agreement=trio.lowlevel.checkpoint,
        )
        copies = UserCopies(membership, cast(Any, None))
        self.requests = UserRequests(membership, control, copies, wall_ms=lambda: 1000)

    async def _decide(self, access) -> None:
        self.state.access = self.users.now = self.users.now.merged(access)


@pytest.mark.parametrize("credential", [{"password": "secret"}, {"token": "ab" * 32}, {}])
async def test_a_user_is_added_once_however_often_that_is_tried(credential):
    cluster = Cluster()
    await cluster.requests.change(ChangeUser(ADD, "ann", **credential))
    before: AccessMap = cluster.users.now
    again = ChangeUser(ADD, "ann", **credential, attempt=1)
    assert [user.name for user in (await cluster.requests.change(again)).users] == ["ann"]
    assert cluster.users.now is before


@pytest.mark.parametrize("credential", [{"password": "other"}, {"token": "cd" * 32}])
async def test_a_repeated_attempt_does_not_change_the_credential_of_a_user_who_was_there(
    credential,
):
    cluster = Cluster()
    await cluster.requests.change(ChangeUser(ADD, "ann", "secret"))
    with pytest.raises(WrongState, match="there is a user ann already"):
        await cluster.requests.change(ChangeUser(ADD, "ann", **credential, attempt=1))
    assert await cluster.requests._access_control.authentication.has_password("ann", "secret")


async def test_restored_users_have_their_passwords_and_rights_and_those_who_are_there_keep_theirs():
    before, now = Cluster(), Cluster()
    for name in ("ann", "bob"):
        await before.requests.change(ChangeUser(ADD, name, "old"))
        await before.requests.change(ChangeGrant(name, "write", b"carts\0"))
    await now.requests.change(ChangeUser(ADD, "ann", "new"))
    saved = await before.requests.get_access(GetAccess())
    await now.requests.restore_access(RestoreAccess(saved.entries))
    has_password = now.requests._access_control.authentication.has_password
    assert await has_password("ann", "new")
    assert not await has_password("ann", "old")
    assert await has_password("bob", "old")
    for name in ("ann", "bob"):
        assert now.users.now.rights(name).write == (b"carts\0",)


async def test_a_change_whose_time_ends_in_its_turn_is_not_applied(autojump_clock):
    @asynccontextmanager
    async def slow_turn():
        await trio.sleep(10)
        yield

    cluster = Cluster()
    with pytest.raises(DeadlineExceeded):
        await cluster.requests.change(ChangeUser(ADD, "ann"), timeout_s=2, turn=slow_turn())
    assert not cluster.users.now.users
