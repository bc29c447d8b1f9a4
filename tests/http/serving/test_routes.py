"""Which handler answers a request."""

from __future__ import annotations

import pytest

from dynamo_py.server.http.protocol.exchange import HttpError, HttpResponse
from dynamo_py.server.http.serving.routes import Routes


async def keys(request):
    return HttpResponse()


async def one(request):
    return HttpResponse()


@pytest.fixture
def routes():
    found = Routes()
    found.add("GET", "/buckets/{bucket}/keys", keys)
    found.add("GET", "/buckets/{bucket}/keys/{key}", one)
    found.add("PUT", "/buckets/{bucket}/keys/{key}", one)
    return found


def test_a_route_names_the_segments_of_a_path(routes):
    route, named = routes.find("GET", ["buckets", "a/b", "keys"])
    assert (route.handler, named) == (keys, {"bucket": "a/b"})
    route, named = routes.find("PUT", ["buckets", "keys", "keys", "buckets"])
    assert (route.handler, named) == (one, {"bucket": "keys", "key": "buckets"})


def test_head_is_answered_where_get_is(routes):
    assert routes.find("HEAD", ["buckets", "b", "keys"])[0].handler is keys


def test_another_path_is_not_found_and_another_method_not_allowed(routes):
    for path in ([], ["buckets"], ["buckets", "b"], ["buckets", "b", "keys", "k", "more"]):
        with pytest.raises(HttpError) as caught:
            routes.find("GET", path)
        assert caught.value.status == 404
    with pytest.raises(HttpError) as caught:
        routes.find("PATCH", ["buckets", "b", "keys", "k"])
    assert caught.value.status == 405
    assert caught.value.headers == {"Allow": "GET, HEAD, OPTIONS, PUT"}


def test_options_says_which_methods_a_path_takes(routes):
    answers = []
    route, _ = routes.find("OPTIONS", ["buckets", "b", "keys"])
    route.plain(None, answers.append)
    assert (answers[0].status, answers[0].headers) == (204, {"Allow": "GET, HEAD, OPTIONS"})
