"""The tests that dogpile.cache has for every backend."""

from __future__ import annotations

import pytest

pytest.importorskip("dogpile.testing")  # Older versions keep them to themselves.
from dogpile.testing.fixtures import _GenericBackendTestSuite, _GenericSerializerTestSuite


@pytest.mark.filterwarnings("ignore:dynamo_py ignores arbitrary_arg")
class TestDogpile(_GenericSerializerTestSuite, _GenericBackendTestSuite):
    """The tests that dogpile.cache has for every backend."""

    backend = "dynamo_py"
    test_threaded_dogpile = test_threaded_get_multi = None  # They sleep for 14 s.

    @pytest.fixture(autouse=True)
    def use_store(self, store):
        type(self).config_args = {"arguments": {"nodes": store, "bucket": "dogpile"}}
