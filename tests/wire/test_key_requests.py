"""The groups of requests about keys follow from the declarations of the messages."""

from __future__ import annotations

import pytest

from dynamo_py.wire import key_requests
from dynamo_py.wire.messages import DECLARED, ESCAPE, RETIRED, AboutKeys, Done, Request, request
from dynamo_py.wire.rights import ANY_USER


@pytest.mark.parametrize(
    ("group", "names"),
    [
        ("ABOUT_KEYS", "Get GetCopy Put OverwriteMany RestoreMany Scan Find AskRoom"),
        ("OF_ONE_KEY", "Get GetCopy Put"),
        ("BULK", "OverwriteMany RestoreMany"),
        ("UPLOAD_PERMITS", "AskRoom"),
        ("WRITES", "Put OverwriteMany RestoreMany"),
        ("COORDINATED", "Get Put OverwriteMany RestoreMany Scan Find"),
        ("ROUTED", "Get GetCopy Put OverwriteMany RestoreMany Scan"),
        ("AGED", "Put OverwriteMany"),
    ],
)
def test_the_existing_requests_keep_their_traits(group: str, names: str) -> None:
    declared = {kind.__name__ for kind in getattr(key_requests, group)}
    existing = {"Get", "GetCopy", "Put", "OverwriteMany", "RestoreMany", "Scan", "Find", "AskRoom"}
    assert declared & existing == set(names.split())


def test_a_request_must_have_the_attributes_that_its_traits_require() -> None:
    class DeleteMany(Request[Done], frozen=True):
        ring: int

    unused = max(set(range(ESCAPE)) - {*RETIRED, *(each.number for each in DECLARED.values())})
    with pytest.raises(TypeError, match="DeleteMany has no first_key"):
        request(unused, changes_state=True, needs=ANY_USER, about_keys=AboutKeys("bulk"))(
            DeleteMany
        )
