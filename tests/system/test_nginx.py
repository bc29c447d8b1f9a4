"""The nginx block of the manual works as published, and with each change that its page describes.

The block keeps its addresses and ports, because everything runs in a new network namespace.
"""

from __future__ import annotations

import json
import os
import re
import socket
import ssl
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urljoin

import pytest

from browser import needs_chromium, open_page
from certificates import HOSTS, new_authority, write_node, write_pair
from dynamo_py import sync
from dynamo_py.config import KEY_BYTES_MAX, VALUE_BYTES_MAX
from dynamo_py.net.security.authority import Authority

pytestmark = pytest.mark.system(programs=["ip", "nginx", "setpriv"])

GUIDE = Path(__file__).parents[2] / "docs/operate/reverse-proxies.md"
NAME, NODE_NAME, NODE_PORT = "db.example.com", "n1.example.com", 7702
NODE_ADDRESSES = ("10.0.0.1", "10.0.0.2")
USER, PASSWORD = "ann", "correct horse battery"
LOGIN = {"Authorization": f"Basic {b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"}

# Like Debian's file, this one turns on gzip. `{other}` can be another site on the same port.
MAIN_FILE = """daemon off; master_process off; pid nginx.pid; error_log stderr notice; events {{}}
http {{
    access_log off; gzip on; gzip_types *;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    {other}
    include block.conf;
}}"""
OTHER_SITE = (
    f"server {{ listen 443 ssl; ssl_certificate {NAME}.crt; ssl_certificate_key {NAME}.key; }}"
)


def published_block(*, has_node_tls: bool, prefix: str) -> str:
    (block,) = re.findall(r"^```nginx\n(.*?)^```$", GUIDE.read_text("utf-8"), re.M | re.S)
    assert block.count("/dynamo") == 3
    if not has_node_tls:
        block, count = re.subn(r" proxy_ssl_.*", "", block.replace("https://", "http://"))
        assert count == 3
    return block.replace("/dynamo", prefix)


@contextmanager
def private_network() -> Iterator[None]:
    """Move this thread, and the threads and processes that it starts, to a network without a route.

    The kernel removes the namespace when the last of them has left it.
    """
    with Path("/proc/thread-self/ns/net").open("rb") as former:
        os.unshare(os.CLONE_NEWNET)
        try:
            commands = ["link set lo up", *(f"address add {ip} dev lo" for ip in NODE_ADDRESSES)]
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
            yield
        finally:
            os.setns(former, os.CLONE_NEWNET)


@contextmanager
def nginx(directory: Path, authority: Authority, block: str, other: str = "") -> Iterator[None]:
    signed = authority.sign_node("proxy", [NAME])
    (directory / f"{NAME}.crt").write_bytes(signed.certificate)
    (directory / f"{NAME}.key").write_bytes(signed.key)
    (directory / "dynamo-ca.crt").write_bytes(authority.certificate)
    (directory / "block.conf").write_text(block)
    (directory / "nginx.conf").write_text(MAIN_FILE.format(other=other))
    command = ["setpriv", "--pdeathsig=KILL", "nginx", "-e", "stderr", "-p", str(directory)]
    with subprocess.Popen([*command, "-c", "nginx.conf"], stderr=subprocess.PIPE) as process:
        try:
            first_line = process.stderr.readline()
            assert b"event method" in first_line  # nginx logs this after it has opened its ports.
            yield
        finally:
            process.kill()
            print(process.stderr.read().decode(errors="replace"))


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


class Proxy(NamedTuple):
    """An HTTPS client of nginx, which sends each path unchanged below ``prefix``."""

    authority: Authority
    prefix: str
    login: dict[str, str]

    @contextmanager
    def open(self, method: str, path: str, body=None, headers=None) -> Iterator[HTTPResponse]:
        context = ssl.create_default_context(cadata=self.authority.certificate.decode())
        with closing(HTTPConnection(NAME)) as connection:
            plain = socket.create_connection(("127.0.0.1", 443), 30)
            connection.sock = context.wrap_socket(plain, server_hostname=NAME)
            sent = {"Content-Type": "text/plain"} | self.login | (headers or {})
            connection.request(method, self.prefix + path, body, sent)
            with connection.getresponse() as response:
                yield response

    def ask(self, method: str, path: str, body=None, headers=None) -> Reply:
        with self.open(method, path, body, headers) as response:
            return Reply(response.status, dict(response.getheaders()), response.read())


class Site(NamedTuple):
    """A node behind nginx. ``store`` bypasses nginx."""

    proxy: Proxy
    store: sync.Store


def open_secure_node(stack: ExitStack, directory: Path, authority: Authority, **options):
    signed = authority.sign_node("nodes", [NODE_NAME, *HOSTS])
    files = write_node(directory / "files", authority, signed)
    (files / "first-admin").write_text("root\n")
    node = stack.enter_context(sync.open_node(security={"directory": str(files)}, **options))
    root = write_pair(directory / "root.pem", authority.sign_user("root"))
    access = {"tls": str(files / "ca.crt"), "credential": f"cert:{root}"}
    store = stack.enter_context(sync.connect(node.addresses["client"], **access))
    store.admin.add_user(USER, password=PASSWORD)
    store.admin.grant(USER, "admin", everything=True)
    return store


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "site" in metafunc.fixturenames:
        forms = {"as-published": (True, "/dynamo"), "plain-node-at-root": (False, "")}
        if not metafunc.config.option.short:
            forms |= {"at-root": (True, ""), "plain-node": (False, "/dynamo")}
        metafunc.parametrize("site", forms.values(), ids=forms, indirect=True, scope="module")


@pytest.fixture(scope="module")
def site(request, tmp_path_factory) -> Iterator[Site]:
    has_node_tls, prefix = request.param
    directory, authority = tmp_path_factory.mktemp("site"), new_authority()
    # One node answers at both addresses of the block.
    options = {"data_dir": directory / "n", "partitions": 4, "listen": "127.0.0.1:0"}
    options["http_listen"] = f"0.0.0.0:{NODE_PORT}"
    with private_network(), ExitStack() as stack:
        if has_node_tls:
            store = open_secure_node(stack, directory, authority, **options)
        else:
            http = {"names": [NAME], "writable": True}
            store = stack.enter_context(sync.open_node(http=http, **options)).store
        block = published_block(has_node_tls=has_node_tls, prefix=prefix)
        stack.enter_context(nginx(directory, authority, block, OTHER_SITE))
        yield Site(Proxy(authority, prefix, LOGIN if has_node_tls else {}), store)


def test_every_key_arrives_unchanged(site):
    keys = ["ann+tag", "a b", "a/b", "a//b", "a/../b", ".", "..", "%2F", "?#&;", "ü\n", "/"]
    keys.append("é" * (KEY_BYTES_MAX // 2 - 16))
    for number, key in enumerate(keys):
        path = f"/buckets/odd/keys/{quote(key, safe='')}"
        assert site.proxy.ask("PUT", path, b"%d" % number).status == 204, key[:20]
        assert site.store.bucket("odd").get(key).one() == b"%d" % number
        assert site.proxy.ask("GET", path).body == b"%d" % number


def test_a_key_that_nginx_cannot_pass_on_is_rejected(site):
    for key in ("a%00b", "..%2F" * 9 + "x"):
        assert site.proxy.ask("PUT", f"/buckets/lost/keys/{key}", b"1").status == 400
    assert json.loads(site.proxy.ask("GET", "/buckets/lost/count").body) == {"count": 0}


def test_headers_are_stored_and_returned(site):
    headers = {"X-Riak-Index-email_bin": "x", "X-Riak-Meta-app.version": "7"}
    headers |= {f"X-Riak-Meta-{name}": name * 60_000 for name in "abcd"}
    assert site.proxy.ask("PUT", "/buckets/users/keys/bob", b"1", headers).status == 204
    assert headers.items() <= site.proxy.ask("GET", "/buckets/users/keys/bob").headers.items()
    found = site.proxy.ask("GET", "/buckets/users/index/email_bin/x")
    assert json.loads(found.body) == {"keys": ["bob"]}


def test_the_largest_value_passes(site):
    value = os.urandom(VALUE_BYTES_MAX - 1024)  # The headers count towards the limit.
    assert site.proxy.ask("PUT", "/buckets/large/keys/k", value).status == 204
    assert site.proxy.ask("GET", "/buckets/large/keys/k").body == value


@pytest.mark.parametrize("size_bytes", [100, 5000])
def test_conditions_hold_for_a_client_that_accepts_gzip(site, size_bytes):
    path, gzip = f"/types/strong/buckets/b/keys/{size_bytes}", {"Accept-Encoding": "gzip"}
    assert site.proxy.ask("PUT", path, b"a" * size_bytes, {"If-None-Match": "*"}).status == 204
    tag = site.proxy.ask("GET", path, None, gzip).headers["ETag"]
    assert site.proxy.ask("GET", path, None, gzip | {"If-None-Match": tag}).status == 304
    assert site.proxy.ask("PUT", f"{path}?returnbody=true", b"b", {"If-Match": tag}).body == b"b"
    assert site.proxy.ask("PUT", path, b"c", {"If-Match": tag}).status == 412


def test_the_paths_in_responses_lead_through_the_proxy(site):
    proxy, prefix = site.proxy, site.proxy.prefix
    from_root = proxy._replace(prefix="")
    created = proxy.ask("POST", "/buckets/new/keys", b"1")
    read = from_root.ask("GET", created.headers["Location"])
    assert (read.body, read.headers["Link"]) == (b"1", f'<{prefix}/buckets/new>; rel="up"')
    moved = proxy.ask("GET", "/types/default/buckets/b/datatypes/k")
    assert moved.headers["Location"] == f"{prefix}/buckets/b/counters/k"
    described = proxy.ask("GET", "/openapi.json", None, {"X-Forwarded-Prefix": "/forged"})
    assert json.loads(described.body)["servers"] == [{"url": prefix or "/"}]
    if prefix:
        target = urljoin(f"https://{NAME}", proxy.ask("GET", "").headers["Location"])
        assert target == f"https://{NAME}{prefix}/"


def test_an_event_arrives_while_its_stream_is_open(site):
    with site.proxy.open("GET", "/buckets/live/changes?cursor=now") as stream:
        assert any(line.startswith(b"id:") for line in stream)
        site.store.bucket("live").overwrite("k", b"1")
        event = next(line for line in stream if line.startswith(b"data:"))
    assert json.loads(event.removeprefix(b"data:"))["key"] == "k"


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": f"https://{NAME}"}, 204),
        ({"Origin": f"https://{NAME}:8443"}, 403),
        ({"Origin": "https://other.example"}, 403),
        ({"Origin": f"http://{NAME}", "Sec-Fetch-Site": "cross-site"}, 403),
    ],
)
def test_only_the_sites_own_pages_may_write(site, headers, status):
    own_host = {"Host": NAME}
    assert site.proxy.ask("PUT", "/buckets/b/keys/k", b"1", own_host | headers).status == status


def test_a_login_is_not_shared_through_a_reused_connection(site):
    assert site.proxy.ask("GET", "/buckets/b/keys/none").status == 404
    stranger = site.proxy._replace(login={}).ask("GET", "/buckets/b/keys/none")
    assert stranger.status == (401 if site.proxy.login else 404)


@needs_chromium
def test_the_console_logs_in_follows_changes_and_writes(site, short):
    if short and not site.proxy.prefix:
        pytest.skip("the short form starts the browser only once")
    expect = pytest.importorskip("playwright.sync_api").expect
    flags = ["--no-proxy-server", "--ignore-certificate-errors"]
    flags.append(f"--host-resolver-rules=MAP {NAME} 127.0.0.1")
    url, login = f"https://{NAME}{site.proxy.prefix}/", {"username": USER, "password": PASSWORD}
    bucket = site.store.bucket("shown")
    bucket.overwrite("first", b"1")
    with open_page(url, flags=flags, login=login) as page:
        expect(page.locator("#summary")).to_contain_text("1 of 1 node is up", timeout=30_000)
        with page.expect_response("**/console/data/changes*"):
            page.goto("#/data/shown")
        bucket.overwrite("a/b+c", b"2")
        page.get_by_role("link", name="a/b+c").click()
        page.get_by_role("button", name="Delete…").click()
        page.get_by_role("dialog").get_by_role("button", name="Delete").click()
        expect(page.get_by_text("This key was deleted.")).to_be_visible()
    assert not bucket.get("a/b+c")


def test_a_node_without_users_rejects_other_host_names_and_remote_writes(tmp_path):
    authority = new_authority()
    proxy = Proxy(authority, "/dynamo", {})
    block = published_block(has_node_tls=False, prefix="/dynamo")
    options = {"http_listen": f"127.0.0.1:{NODE_PORT}", "http": {"names": [NAME]}}
    with (
        private_network(),
        sync.open_node(data_dir=tmp_path / "n", partitions=4, **options),
        nginx(tmp_path, authority, re.sub(r"10\.0\.0\.\d", "127.0.0.1", block)),
    ):
        assert proxy.ask("GET", "/ping").status == 200
        assert proxy.ask("GET", "/ping", None, {"Host": "rebound.example"}).status == 421
        assert b"http.writable" in proxy.ask("PUT", "/buckets/b/keys/k", b"1").body


def test_a_node_with_a_certificate_of_another_authority_gets_no_request(tmp_path):
    authority = new_authority()
    options = {"data_dir": tmp_path / "n", "partitions": 4, "listen": "127.0.0.1:0"}
    options["http_listen"] = f"0.0.0.0:{NODE_PORT}"
    with private_network(), ExitStack() as stack:
        open_secure_node(stack, tmp_path, new_authority("other"), **options)
        with nginx(tmp_path, authority, published_block(has_node_tls=True, prefix="/dynamo")):
            assert Proxy(authority, "/dynamo", {}).ask("GET", "/ping").status == 502


def test_only_one_request_meets_a_stopped_node(tmp_path):
    authority, statuses = new_authority(), set()
    proxy = Proxy(authority, "/dynamo", {})
    for address in NODE_ADDRESSES:  # The hash chooses one of the two.
        options = {"http_listen": f"{address}:{NODE_PORT}", "http": {"names": [NAME]}}
        with (
            private_network(),
            sync.open_node(data_dir=tmp_path / address, partitions=4, **options),
            nginx(tmp_path, authority, published_block(has_node_tls=False, prefix="/dynamo")),
        ):
            statuses.add(tuple(proxy.ask("GET", "/ping").status for _ in range(3)))
    assert statuses == {(200, 200, 200), (502, 200, 200)}


def drop_requests(listener: socket.socket) -> int:
    """Close each connection after its request has begun. Return their number at the shutdown."""
    count = 0
    with suppress(OSError):
        while True:
            with listener.accept()[0] as connection:
                count += bool(connection.recv(4096))
    return count


@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST"])
def test_a_write_without_a_response_is_not_repeated(tmp_path, method):
    authority = new_authority()
    with (
        private_network(),
        socket.create_server(("0.0.0.0", NODE_PORT)) as listener,
        nginx(tmp_path, authority, published_block(has_node_tls=False, prefix="/dynamo")),
        ThreadPoolExecutor(1) as pool,
    ):
        dropped = pool.submit(drop_requests, listener)
        try:
            reply = Proxy(authority, "/dynamo", {}).ask(method, "/buckets/b/keys/k", b"1")
        finally:
            listener.shutdown(socket.SHUT_RDWR)
    assert (reply.status, dropped.result()) == (502, 1)
