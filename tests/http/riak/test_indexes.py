"""Secondary indexes over HTTP."""

from __future__ import annotations

import json
import sys
from email import message_from_bytes

import pytest

from dynamo_py.node.node import Node
from dynamo_py.storage.replica.index.entries import TERM_BYTES_MAX
from dynamo_py.storage.replica.index.index import ENTRIES_MAX

PATH = "/buckets/people/index"
AGES = {"al": 9, "bo": 40, "cy": -3, "di": 40, "ed": 100}


@pytest.fixture(scope="module", autouse=True)
def people(node):
    """Five people with an age, and 300 keys without any."""
    node.store.bucket("people").overwrite_many({f"z{n}": b"" for n in range(300)})


@pytest.fixture
def query(ask):
    """Stores the people, and answers queries."""
    for name, age in AGES.items():
        headers = {"X-Riak-Index-age_int": str(age), "X-Riak-Index-name_bin": f"{name}, x-{name}"}
        ask("PUT", f"/buckets/people/keys/{name}", b"x", Content_Type="text/plain", **headers)

    def get(path, *, is_page=True):
        """In order, as ``max_results`` gives it."""
        more = ("&" if "?" in path else "?") + "max_results=1000"
        return json.loads(ask("GET", f"{PATH}/{path}{more * is_page}")[1])

    return get


def test_a_term_or_a_range_finds_its_keys(query):
    assert query("age_int/40") == {"keys": ["bo", "di"]}
    assert set(query("age_int/40", is_page=False)["keys"]) == {"bo", "di"}
    assert query("age_int/-5/40") == {"keys": ["cy", "al", "bo", "di"]}
    assert query("name_bin/x-al") == {"keys": ["al"]}
    assert query("age_int/9/40?return_terms=true")["results"] == [
        {"9": "al"},
        {"40": "bo"},
        {"40": "di"},
    ]


def test_terms_of_a_range_may_have_to_match_an_expression(query):
    assert query("name_bin/a/z?term_regex=%5Ex-.o") == {"keys": ["bo"]}


def test_keys_are_an_index_as_well(query):
    assert query("$key/bo/di") == {"keys": ["bo", "cy", "di"]}
    assert len(query("$bucket/_")["keys"]) == 305


@pytest.mark.parametrize("path", ["age_int/-5/100", "$key/a/ed", "$bucket/_"])
def test_pages_follow_each_other_until_nothing_is_left(query, path):
    keys: list[str] = []
    page = query(f"{path}?max_results=2", is_page=False)
    while "continuation" in page and len(keys) < 20:
        assert len(page["keys"]) == 2
        keys += page["keys"]
        page = query(f"{path}?max_results=2&continuation={page['continuation']}", is_page=False)
    keys += page["keys"]
    whole = query(path)["keys"]
    assert keys[:20] == whole[:20]


def test_a_stream_comes_in_parts(ask, query):
    response, body = ask("GET", f"{PATH}/$bucket/_?stream=true")
    head = f"Content-Type: {response.headers['Content-Type']}\r\n\r\n"
    parts = message_from_bytes(head.encode() + body).get_payload()
    found = [key for part in parts for key in json.loads(part.get_payload())["keys"]]
    assert sorted(found) == query("$bucket/_")["keys"]


def test_a_comma_within_a_term_separates_nothing(ask):
    names = {"X-Riak-Index-at_bin": "52.52,13.40, 48.86,2.35", "X-Riak-Index-n_int": "1,2, +3"}
    ask("PUT", "/buckets/places/keys/k", b"x", Content_Type="text/plain", **names)
    for term in ("at_bin/52.52,13.40", "at_bin/48.86,2.35", "n_int/1", "n_int/2", "n_int/3"):
        assert json.loads(ask("GET", f"/buckets/places/index/{term}")[1]) == {"keys": ["k"]}, term
    for term in ("52.52", "13.40"):
        assert json.loads(ask("GET", f"/buckets/places/index/at_bin/{term}")[1]) == {"keys": []}


def test_numbers_of_any_length_are_terms(ask):
    numbers = [-(10**5000), -(2**63), -9, 0, 9, 10, 2**63, 10**30, 10**5000]
    sys.set_int_max_str_digits(6000)
    try:
        terms = [str(number) for number in numbers]
    finally:
        sys.set_int_max_str_digits(sys.int_info.default_max_str_digits)
    for place, term in enumerate(terms):
        headers = {"Content-Type": "text/plain", "X-Riak-Index-n_int": term}
        assert ask("PUT", f"/buckets/long/keys/{place}", b"x", **headers)[0].status == 204
    path = f"/buckets/long/index/n_int/{terms[0]}/{terms[-1]}?return_terms=true&max_results=1"
    found, following = [], ""
    for _ in numbers:
        page = json.loads(ask("GET", path + following)[1])
        found += page["results"]
        following = f"&continuation={page['continuation']}"
    assert found == [{term: str(place)} for place, term in enumerate(terms)]


@pytest.mark.parametrize(
    "path",
    [
        "age/1",
        "age_int/x",
        "age_int/1?max_results=0",
        f"age_int/1?max_results=000000001{'9' * 5000}",
        "age_int/1?continuation=x",
        "name_bin/a/b?term_regex=(",
        "age_int/1/2?term_regex=1",
    ],
)
def test_an_invalid_query_is_refused(ask, path):
    assert ask("GET", f"{PATH}/{path}")[0].status == 400


@pytest.mark.parametrize(("name", "text"), [("age", "1"), ("age_int", "old"), ("$key", "a")])
def test_an_invalid_index_entry_is_refused(ask, name, text):
    headers = {f"X-Riak-Index-{name}": text}
    response, _ = ask("PUT", "/buckets/people/keys/k", b"x", Content_Type="text/plain", **headers)
    assert response.status == 400


def test_a_value_with_more_terms_than_the_index_stores_is_found_at_each_of_them(ask):
    headers = {"X-Riak-Index-n_int": ", ".join(map(str, range(ENTRIES_MAX + 1)))}
    ask("PUT", "/buckets/tagged/keys/k", b"x", Content_Type="text/plain", **headers)
    path = "/buckets/tagged/index/n_int/700/2000?return_terms=true&max_results=1000"
    found = json.loads(ask("GET", path)[1])["results"]
    assert found == [{str(number): "k"} for number in range(700, ENTRIES_MAX + 1)]


def test_a_query_finds_the_same_while_the_index_is_not_built(query, monkeypatch):
    paths = ("age_int/40", "age_int/-5/50?return_terms=true", "name_bin/a/z?term_regex=^x")
    built = [query(path) for path in paths]
    monkeypatch.setattr(Node, "has_built_index", False)
    assert [query(path) for path in paths] == built
    assert all(any(found.values()) for found in built)


@pytest.mark.parametrize("length", [300, TERM_BYTES_MAX])
def test_pages_lose_no_key_whose_long_terms_start_alike(ask, length):
    bucket, keys = f"/buckets/urls{length}", list("gfedcba")
    for number, key in enumerate(keys):
        headers = {"Content-Type": "text/plain", "X-Riak-Index-url_bin": f"{'u' * length}{number}"}
        ask("PUT", f"{bucket}/keys/{key}", b"x", **headers)
    path = f"{bucket}/index/url_bin/a/z?max_results=2"
    pages = [json.loads(ask("GET", path)[1])]
    while "continuation" in pages[-1]:
        pages.append(json.loads(ask("GET", f"{path}&continuation={pages[-1]['continuation']}")[1]))
    assert [key for page in pages for key in page["keys"]] == keys
