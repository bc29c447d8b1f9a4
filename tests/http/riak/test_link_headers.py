"""Parsing of the ``Link`` header of a write."""

from __future__ import annotations

import pytest

from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.riak.written import fields_of


def test_a_malformed_link_with_many_empty_parameters_is_refused_without_backtracking():
    headers = {"content-type": "text/plain", "link": "<a>" + ";a= " * 200 + '"'}
    with pytest.raises(HttpError, match="Link"):
        fields_of(HttpRequest("PUT", (), headers=headers))
