"""What `connect` makes of its arguments, and of the environment for those that are missing."""

from __future__ import annotations

import pytest

from dynamo_py.client.arguments import OPEN, access_of, checked_access, options_from
from dynamo_py.errors import InvalidRequest

NODES = {"DYN_NODES": "a:1, b:2\nc:3"}


def test_addresses_that_are_not_given_come_from_the_environment():
    assert checked_access((), None, None, NODES) == (("a:1", "b:2", "c:3"), OPEN)
    assert checked_access(("d:4",), None, None, NODES) == (("d:4",), OPEN)
    assert checked_access(("d:4,e:5",), None, None, {}) == (("d:4", "e:5"), OPEN)


@pytest.mark.parametrize(
    ("addresses", "environment", "said"),
    [
        ((), {}, "or set DYN_URL"),
        ((), {"DYN_NODES": " "}, "or set DYN_URL"),
        ((), {"DYN_NODES": "localhost"}, "DYN_NODES: 'localhost' is not an address"),
        ((["a:1"],), {}, "a text of its own"),
        (("localhost", 7700), {}, r'connect\("localhost:7700"\)'),
        (("localhost",), NODES, "^'localhost' is not an address"),
    ],
)
def test_what_names_no_node_is_refused(addresses, environment, said):
    with pytest.raises(InvalidRequest, match=said):
        checked_access(addresses, None, None, environment)


def test_a_credential_and_tls_of_the_environment_hold_unless_others_are_given(tmp_path):
    environment = {"DYN_TLS": "true", "DYN_CREDENTIAL": "alice:apples"}

    def access(credential=None, tls=None):
        return checked_access(("a:1",), credential, tls, environment)[1]

    assert access().credential == "alice:apples"
    assert access("bob:pears").credential == "bob:pears"
    assert access("").credential == ""
    assert access("").tls is not None
    assert access(tls=False) == OPEN
    with pytest.raises(InvalidRequest, match="missing"):
        access(tls=str(tmp_path / "missing.crt"))


def test_the_options_of_one_environment_leave_nothing_to_another():
    assert checked_access(("a:1",), **options_from({}), environment={"DYN_TLS": "true"})[1] == OPEN
    assert options_from({"DYN_TLS": "FALSE"})["tls"] is False


@pytest.mark.parametrize("text", ["bob:plums\n", "token:bob:plums", "plums"])
def test_a_credential_may_stand_in_a_file_that_is_read_again(tmp_path, text):
    file = tmp_path / "credential"
    file.touch(mode=0o600)
    file.write_text("alice:apples")
    access = access_of(f"file:{file}", None)
    assert access.current_credential == "alice:apples"
    file.write_text(text)
    assert access.current_credential == (text.strip() if ":" in text else "token:plums")
    file.unlink()
    assert access.current_credential == "alice:apples"


def test_a_file_that_others_may_read_or_that_is_empty_is_no_credential(tmp_path):
    file = tmp_path / "credential"
    file.touch(mode=0o600)
    with pytest.raises(InvalidRequest, match="is empty"):
        access_of(f"file:{file}", None)
    file.write_text("alice:apples")
    file.chmod(0o644)
    with pytest.raises(InvalidRequest, match="others may read"):
        access_of(f"file:{file}", None)
