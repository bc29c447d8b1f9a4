"""The URLs of `open_store`: their meaning, and errors that never reveal a password."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.client.arguments import checked_access
from dynamo_py.client.urls import chosen_store, is_url, parse_url, without_secrets
from dynamo_py.errors import InvalidRequest

SHARED = {"shared": True}
HOST = ("h:7700",)


@pytest.mark.parametrize(
    ("url", "place", "options"),
    [
        ("memory:", None, {}),
        ("memory://?codec=json&partitions=4", None, {"codec": "json", "partitions": 4}),
        ("file:data\n", "data", SHARED),
        ("file:/a@b", "/a@b", SHARED),
        ("file://localhost/a", "/a", SHARED),
        (Path("/a b+ü?#%").as_uri(), "/a b+ü?#%", SHARED),
        ("DYNAMO://h/", HOST, {}),
        ("dynamo://a:1, b?region=eu", ("a:1", "b:7700"), {"region": "eu"}),
        ("dynamo://[::1],[fe80::1%25eth0]:2", ("[::1]:7700", "[fe80::1%eth0]:2"), {}),
        ("dynamo://h?tls=false&region=", HOST, {"tls": False, "region": ""}),
        ("dynamos://h?tls=/a+b.crt&cluster=c", HOST, {"tls": "/a+b.crt", "cluster": "c"}),
        ("dynamos://al:p@:,%2F@h", HOST, {"credential": "al:p@:,/", "tls": True}),
        ("dynamo://token:t@h", HOST, {"credential": "token:t"}),
        ("dynamo://h?credential=cert:a.pem", HOST, {"credential": "cert:a.pem"}),
    ],
)
def test_a_url_becomes_arguments(url, place, options):
    assert is_url(url)
    assert chosen_store(url, {})[:2] == (place, options)


@pytest.mark.parametrize("text", ["a:1", "memory:7700", "dynamo:1,file:2", "file:1;b:2", "[::1]:1"])
def test_addresses_are_not_taken_for_a_url(text):
    assert not is_url(text)


@pytest.mark.parametrize(
    ("url", "message"),
    [
        (None, "set DYN_URL"),
        (b"data", "expected a string"),
        ("", "scheme is missing"),
        ("localhost:7700", "scheme is missing"),
        ("redis://h", "unknown scheme 'redis'"),
        ("memory:name", "without a name"),
        ("memory:?partitions=x", "partitions: "),
        ("memory:?data_dir=x", "unknown option 'data_dir'"),
        ("file:", "directory is missing"),
        ("file://data", "two slashes start a host"),
        ('"file:data"', "quotation marks"),
        ("file:$HOME/data", "not expanded"),
        ("file:///srv/app-${STAGE}", "not expanded"),
        ("file::memory:", 'write "memory:"'),
        ("file:///./data", "before the directory"),
        ("file:///~/data", "before the directory"),
        ("file: data", "before the directory"),
        ("dynamo://al:p@a;dynamo://al:p@b", "one URL for all nodes"),
        ("file:a%00", "not percent-encoded"),
        ("dynamo:h", "slashes are missing"),
        ("dynamo://", "host is missing"),
        ("dynamo://a,b:65536", "address 2"),
        ("dynamo://::1", "address 1"),
        ("dynamo://h/0", "remove the path"),
        ("dynamo://al@h", "USER:PASSWORD@"),
        ("dynamo://cert:a@h", "credential=cert:FILE"),
        ("dynamo://a:b@h?credential=c:d", "not both"),
        ("dynamo://h?regoin=eu", "unknown option 'regoin'"),
        ("dynamo://h?region=a&region=b", "twice"),
        ("dynamo://h?region=a?tls=1", "separate options"),
        ("dynamo://h?tls=", "needs a value"),
        ("dynamos://h?tls=no", "always uses TLS"),
    ],
)
def test_a_mistake_is_explained(url, message):
    with pytest.raises(InvalidRequest, match=message):
        chosen_store(url, {})


def test_keywords_override_the_url_which_overrides_the_variables():
    variables = {"DYN_URL": "dynamos://h?region=eu", "DYN_NODES": "n:1", "DYN_TLS": "ca"}
    assert chosen_store(None, variables)[:2] == (HOST, {"region": "eu", "tls": "ca"})
    assert chosen_store(None, variables, region="", tls="x").options == {"region": "", "tls": "x"}
    assert chosen_store("dynamos://h?tls=x", variables).options == {"tls": "x"}
    assert chosen_store("dynamos://h", {"DYN_TLS": "false"}).options == {"tls": True}
    assert chosen_store("memory:", variables, tls="x", codec="json").options == {"codec": "json"}


@given(st.text(st.characters(codec="utf-8", min_codepoint=1), min_size=1))
def test_any_password_can_be_encoded(password):
    url = f"dynamos://al:{quote(password, safe='')}@h"
    assert parse_url(url).options == {"credential": f"al:{password}"}
    assert without_secrets(url) == "dynamos://al:**@h"


def everything_shown(function, url):
    try:
        return repr(function(url))
    except InvalidRequest as error:
        chain = [error]
    while chain[-1].__context__:
        chain.append(chain[-1].__context__)
    return repr(chain)


@pytest.mark.parametrize(
    "function", [parse_url, without_secrets, lambda url: checked_access((url,), None, None, {})]
)
def test_no_part_of_an_unencoded_password_is_shown(function):
    starts = ["dynamo://", "dynamos:/", "redis://", "file://", "memory://", "//", ""]
    shapes = ["al:{}@h", ":{}@h", "al:{}@", "al:{}@[h:x", "h?credential=al:{}", "h?password={}"]
    marks = ["", "%ff", "\udcff", *"/?#@:,&=%[] \n"]
    for start, shape, first, second in product(starts, shapes, marks, marks):
        url = start + shape.format(f"SECRET{first}SECRET{second}SECRET")
        assert "SECRET" not in everything_shown(function, url), url
