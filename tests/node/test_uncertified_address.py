"""A rollout stops at the first node whose certificate lacks the address that it advertises."""

from __future__ import annotations

import pytest

from certificates import HOSTS, new_authority, write_node
from dynamo_py.config import SecurityConfig
from dynamo_py.net.security import node_security


@pytest.mark.slow
async def test_a_member_is_ready_only_while_its_certificate_has_its_peer_address(
    make_cluster, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(node_security, "LOOK_S", 0.05)
    authority = new_authority()
    files = write_node(tmp_path / "files", authority)
    cluster = make_cluster(security=SecurityConfig(directory=str(files)))
    await cluster.start_many(2)
    node = cluster.nodes[0]
    await cluster.wait_for(lambda: not node.why_not_ready())

    write_node(files, authority, authority.sign_node("nodes", ["other.example", HOSTS[-1]]))
    await cluster.wait_for(lambda: "certificate does not name" in node.why_not_ready())
    write_node(files, authority)
    await cluster.wait_for(lambda: not node.why_not_ready())
    assert node.view.others_up
