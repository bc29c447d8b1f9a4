"""Who may write over HTTP: this machine, others if it is allowed, and no other site."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.serving.guard import Guard

HERE, ELSEWHERE = "127.0.0.1:5", "10.1.2.3:5"
PAGE = {"host": "127.0.0.1:7702", "origin": "http://127.0.0.1:7702"}


def is_served(method, remote=HERE, *, writable=False, closed=False, encrypted=False, **headers):
    guard = Guard(
        is_writable=lambda: writable,
        is_read_only=lambda: closed,
        names=lambda: ("db.example.com",),
    )
    request = HttpRequest(method, ("k",), headers=headers, remote=remote)
    try:
        guard.check(request, SimpleNamespace(is_encrypted=encrypted))
    except HttpError as error:
        return error.status != 403
    return True


def test_other_machines_read_and_write_only_if_that_is_allowed():
    assert is_served("GET", ELSEWHERE)
    assert not is_served("PUT", ELSEWHERE)
    assert is_served("PUT", ELSEWHERE, writable=True)
    for remote in (HERE, "[::1]:5", "[::ffff:127.0.0.1]:5"):
        assert is_served("DELETE", remote)
        assert not is_served("DELETE", remote, **{"x-forwarded-for": "10.1.2.3"})


def test_nobody_writes_to_a_node_that_is_read_only():
    """A proxy on its machine may tell nobody that it is one."""
    for remote in (HERE, ELSEWHERE):
        assert is_served("GET", remote, closed=True)
        assert not is_served("PUT", remote, closed=True, writable=True)


@pytest.mark.parametrize(
    "other",
    [
        {"origin": "http://evil.example"},
        {"origin": "null"},
        {"origin": "http://127.0.0.1:8000"},
        {"origin": "", "referer": "http://evil.example/page", "user-agent": "Mozilla/5.0"},
        {"origin": "", "referer": "http://evil.example/page"},
    ],
)
def test_only_a_page_of_the_node_itself_may_write(other):
    assert is_served("PUT", **PAGE)
    assert not is_served("PUT", **PAGE | other)


@pytest.mark.parametrize(
    ("origin", "site", "may_write"),
    [
        ("https://proxy.example", "same-origin", True),
        ("http://localhost:8080", "same-origin", True),
        ("http://db.example.com", "same-origin", True),
        ("http://rebound.example", "same-origin", False),
        ("null", "same-origin", False),
        ("https://proxy.example", "same-site", False),
        ("https://proxy.example", "cross-site", False),
        ("https://proxy.example", "none", False),
        ("https://proxy.example", "", False),
    ],
)
@pytest.mark.parametrize("encrypted", [False, True])
def test_the_browser_vouches_for_a_page_if_a_proxy_replaces_the_host(
    origin, site, may_write, encrypted
):
    headers = PAGE | {"origin": origin, "sec-fetch-site": site}
    assert is_served("PUT", encrypted=encrypted, **headers) == may_write


@pytest.mark.parametrize("site", ["same-site", "cross-site"])
def test_another_site_may_not_write_even_if_its_origin_matches_or_is_missing(site):
    assert not is_served("PUT", **PAGE, **{"sec-fetch-site": site})
    assert not is_served("PUT", **{"sec-fetch-site": site})
    assert is_served("GET", **PAGE, **{"sec-fetch-site": site})


@pytest.mark.parametrize("agent", ["Mozilla/5.0", "curl/8"])
def test_nobody_is_served_by_a_name_that_a_public_site_may_have(agent):
    """A page that has it sends what it likes as its `User-Agent`."""

    def asks_by(host, **more):
        return is_served("GET", **{"host": host, "user-agent": agent}, **more)

    names = ["localhost", "node1", "127.0.0.1", "10.1.2.3", "[::1]", "n1.svc.internal"]
    for name in (*names, "db.example.com", "DB.Example.Com", "db.example.com."):
        assert asks_by(name), name
        assert asks_by(f"{name}:7702"), name
    for name in ("evil.example", "127.0.0.1.evil.example", "localhost.evil.example.", "1.2.3.4.5"):
        assert not asks_by(name), name
        assert not asks_by(f"{name}:7702"), name
        assert asks_by(name, encrypted=True)  # The browser has checked the certificate.
    assert is_served("GET"), "HTTP/1.0 has no Host"


def test_the_refusal_names_the_setting_that_lets_a_name_in():
    guard = Guard(is_writable=lambda: True, names=set, is_read_only=lambda: False)
    request = HttpRequest("GET", ("k",), headers={"host": "db.example.com:7702"}, remote=HERE)
    with pytest.raises(HttpError) as caught:
        guard.check(request, SimpleNamespace(is_encrypted=False))
    assert "set http.names=db.example.com" in caught.value.text
