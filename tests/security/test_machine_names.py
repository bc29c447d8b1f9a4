"""A machine is known by the names that its own files give it."""

from __future__ import annotations

from dynamo_py.net.security.machine_names import machine_names


def test_a_machine_has_the_names_beside_its_own_and_its_domains(tmp_path):
    hosts, resolver = tmp_path / "hosts", tmp_path / "resolv.conf"
    hosts.write_text(
        "127.0.0.1 localhost\n127.0.1.1 db1.example.com DB1 # this one\n10.0.0.2 db2.example.com\n"
    )
    resolver.write_text("# made by hand\nnameserver 10.0.0.1\nsearch lan.example. example.net\n")
    found = machine_names(hosts, resolver, "db1")
    assert found == {"db1", "db1.example.com", "db1.lan.example", "db1.example.net"}


def test_a_machine_without_these_files_has_its_own_name(tmp_path):
    assert machine_names(tmp_path / "hosts", tmp_path / "resolv.conf", "Db1") == {"db1"}
