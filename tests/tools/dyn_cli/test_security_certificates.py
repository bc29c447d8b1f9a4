"""`security init` and `renew`: files that work, and an authority that is never lost."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from certificates import new_authority
from dyn_cli.framework.failures import ExitStatus
from dyn_cli.main import run
from dynamo_py.client.arguments import access_of
from dynamo_py.net.security.authority import Authority
from dynamo_py.net.security.certificates import hosts_of, read_certificates, read_presented
from dynamo_py.net.security.node_keys import read_keys
from dynamo_py.net.security.node_names import names_of


@pytest.fixture
def made(tmp_path, capsys):
    """A directory that `security init` has made."""
    directory = tmp_path / "certs"
    assert run(["security", "init", str(directory), "--host", "db1"]) == ExitStatus.DONE
    printed = capsys.readouterr().out
    assert f"export DYN_TLS={directory}/ca.crt" in printed
    assert f"export DYN_CREDENTIAL=cert:{directory}/admin.pem" in printed
    return directory


def test_keys_are_for_their_owner_alone_and_an_authority_is_never_written_over(made, capsys):
    keys = [made / name for name in ("ca.key", "admin.pem", "nodes/tls.key")]
    assert {path.stat().st_mode & 0o777 for path in keys} == {0o600}
    before = [path.read_bytes() for path in keys]
    assert run(["security", "init", str(made)]) == ExitStatus.REFUSED
    assert "exists already, and is not overwritten" in capsys.readouterr().err
    assert [path.read_bytes() for path in keys] == before


def test_a_renewal_keeps_the_hosts_and_the_authority(made):
    before = [(made / name).read_bytes() for name in ("ca.crt", "nodes/tls.crt")]
    assert run(["security", "renew", str(made), "--host", "10.0.0.1"]) == ExitStatus.DONE
    after = [(made / name).read_bytes() for name in ("ca.crt", "nodes/tls.crt")]
    assert [new == old for new, old in zip(after, before, strict=True)] == [True, False]
    hosts = hosts_of(read_certificates(made / "nodes" / "tls.crt")[0])
    assert {"db1", "localhost", "127.0.0.1", "10.0.0.1"} <= set(hosts)
    read_keys(made / "nodes")


def test_a_broken_certificate_is_renewed_for_the_hosts_that_are_named(made, capsys):
    (made / "nodes" / "tls.crt").write_text("broken")
    assert run(["security", "renew", str(made)]) == ExitStatus.REFUSED
    assert "name them with --host" in capsys.readouterr().err
    assert run(["security", "renew", str(made), "--host", "db1"]) == ExitStatus.DONE
    hosts = hosts_of(read_certificates(made / "nodes" / "tls.crt")[0])
    assert hosts == ["localhost", "db1", "127.0.0.1", "::1"]
    read_keys(made / "nodes")


def test_revoked_certificates_stay_revoked_and_the_one_in_use_is_not(made, tmp_path, capsys):
    files = [made / "users" / f"{name}.pem" for name in ("alice", "bob")]
    for file in files:
        assert run(["security", "renew", str(made), "--user", file.stem]) == ExitStatus.DONE
        assert run(["security", "revoke-certificate", str(made), str(file)]) == ExitStatus.DONE
    in_use = made / "nodes" / "tls.crt"
    assert run(["security", "revoke-certificate", str(made), str(in_use)]) == ExitStatus.REFUSED
    assert "keep a copy of it" in capsys.readouterr().err
    ders = [read_certificates(file)[0].public_bytes(Encoding.DER) for file in (*files, in_use)]
    revoked = read_keys(made / "nodes").revoked
    numbers = [read_presented([der])[0].numbers[0] for der in ders]
    assert [number in revoked for number in numbers] == [True, True, False]


def test_a_renewal_names_nodes_and_counts_those_that_still_show_an_older_certificate(made):
    nodes, names = made / "nodes", made / "nodes" / "node-names"
    first = names.read_text()
    assert run(["security", "renew", str(made)]) == ExitStatus.DONE
    assert names.read_text() == first

    # As an earlier release has made them.
    authority = Authority.load(
        (made / "ca.crt").read_bytes(), (made / "ca.key").read_bytes(), datetime.now(UTC)
    )
    names.unlink()
    older = authority.sign_node("nodes", ["localhost", "db1"])
    (nodes / "tls.crt").write_bytes(older.certificate)
    (nodes / "tls.key").write_bytes(older.key)
    assert not read_keys(nodes).node_names
    for _ in range(2):  # The second one comes before the first one is copied to any node.
        assert run(["security", "renew", str(made)]) == ExitStatus.DONE
        counted = read_keys(nodes).node_names
        shown = x509.load_pem_x509_certificate(older.certificate)
        assert not counted.isdisjoint(names_of(shown))
        assert not counted.isdisjoint(names_of(read_certificates(nodes / "tls.crt")[0]))
        assert len(counted) == 2
    assert hosts_of(read_certificates(nodes / "tls.crt")[0]) == ["localhost", "db1"]


def test_the_revocation_lists_of_other_authorities_stay_as_they_are(made):
    lists, company = made / "nodes" / "crl.pem", new_authority("company")
    lost = x509.load_pem_x509_certificate(company.sign_user("carol").certificate)
    theirs = b"# from the intranet\n" + company.revoke(lost, None).rstrip()
    lists.write_bytes(theirs)
    for name in ("alice", "bob"):
        assert run(["security", "renew", str(made), "--user", name]) == ExitStatus.DONE
        file = str(made / "users" / f"{name}.pem")
        assert run(["security", "revoke-certificate", str(made), file]) == ExitStatus.DONE
        assert lists.read_bytes().startswith(theirs + b"\n")
    assert lists.read_bytes().count(b"BEGIN") == 2
    assert len(read_keys(made / "nodes").revoked) == 3
    lists.write_bytes(b"-----BEGIN X509 CRL-----\n?\n-----END X509 CRL-----\n")
    assert run(["security", "revoke-certificate", str(made), file]) != ExitStatus.DONE
    assert b"?" in lists.read_bytes()


def test_the_next_authority_signs_once_it_is_known_everywhere(made):
    (first,) = read_certificates(made / "ca.crt")
    assert run(["security", "renew", str(made), "--authority"]) == ExitStatus.DONE
    known, sent = read_certificates(made / "ca.crt"), read_certificates(made / "nodes/tls.crt")
    assert known[0] == sent[1] == first
    sent[0].verify_directly_issued_by(first)
    assert run(["security", "renew", str(made), "--authority"]) == ExitStatus.REFUSED
    assert run(["security", "renew", str(made)]) == ExitStatus.DONE
    sent = read_certificates(made / "nodes/tls.crt")
    assert sent[1] == known[1]
    sent[0].verify_directly_issued_by(known[1])
    assert read_certificates(made / "nodes/ca.crt") == known
    read_keys(made / "nodes")


def test_a_further_user_gets_a_certificate_to_connect_with(made, capsys):
    assert run(["security", "renew", str(made), "--user", "alice", "--json"]) == ExitStatus.DONE
    credential = json.loads(capsys.readouterr().out)["credential"]
    assert access_of(credential, str(made / "ca.crt")).tls is not None
    assert run(["security", "renew", str(made), "--user", "../alice"]) == ExitStatus.REFUSED
