"""Whose request it is, where a node has users."""

from __future__ import annotations

from base64 import b64encode
from types import SimpleNamespace

import pytest

from dynamo_py.errors import PermissionDenied
from dynamo_py.runtime.environment import Certificate
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.serving.logins import Logins
from dynamo_py.wire.handshake import Login

BASIC = f"Basic {b64encode(b'al:secret').decode()}"


class Control:
    """Knows al, his password and his token."""

    def __init__(self) -> None:
        self.authentication = self
        self.logins = 0
        self.is_withdrawn = False

    async def log_in(self, credential: str, remote: str) -> Login:
        self.logins += 1
        if credential not in ("al:secret", "token:123") or self.is_withdrawn:
            raise PermissionDenied("wrong")
        return Login("al", None)

    def of_certificate(
        self, certificate: Certificate, remote: str = "", *, is_known: bool = False
    ) -> Login:
        return Login(certificate.name, None)

    def is_valid(self, login: Login) -> bool:
        return not self.is_withdrawn


@pytest.fixture
def control():
    return Control()


def connected(*, encrypted=True, certificate=None):
    connection = SimpleNamespace(is_encrypted=encrypted, certificate=certificate)
    return SimpleNamespace(connection=connection, login=("", None))


async def user_of(control, http, path="buckets", *, required=True, open_health=True, shown=None):
    logins = Logins(control, is_required=lambda: required, is_health_open=lambda: open_health)
    headers = {} if shown is None else {"authorization": shown}
    request = HttpRequest("GET", (path,), headers=headers)
    if not logins.find(http, request):
        await logins.log_in(http, request)
    return request.user


async def refusal(*arguments, **options) -> int:
    with pytest.raises(HttpError) as caught:
        await user_of(*arguments, **options)
    if caught.value.status == 401:
        # Browsers ask for a password only if this is the one scheme.
        challenge = caught.value.headers["WWW-Authenticate"]
        assert challenge.startswith("Basic ")
        assert "Bearer" not in challenge
    return caught.value.status


async def test_a_password_is_checked_once_for_each_connection(control):
    http = connected()
    assert [await user_of(control, http, shown=BASIC) for _ in range(3)] == ["al"] * 3
    assert control.logins == 1
    assert await user_of(control, http, shown="Bearer 123") == "al"
    control.is_withdrawn = True
    assert await refusal(control, http, shown="Bearer 123") == 401


async def test_wrong_or_missing_credentials_are_asked_for_again(control):
    assert await refusal(control, connected()) == 401
    for shown in ("Basic ?", "Digest x", f"Basic {b64encode(b'al:no').decode()}"):
        assert await refusal(control, connected(), shown=shown) == 401


async def test_no_credential_is_taken_where_others_can_read_it(control):
    plain = connected(encrypted=False)
    assert await refusal(control, plain) == 426
    assert await refusal(control, plain, required=False, shown=BASIC) == 426
    assert await user_of(control, plain, required=False) is None
    assert control.logins == 0


async def test_a_certificate_names_the_user(control):
    http = connected(certificate=Certificate("bo", is_node=False))
    assert await user_of(control, http) == "bo"


async def test_probes_need_no_credential_unless_that_is_said(control):
    plain = connected(encrypted=False)
    for path in ("health", "metrics"):
        assert await user_of(control, plain, path) is None
        assert await refusal(control, plain, path, open_health=False) == 426
