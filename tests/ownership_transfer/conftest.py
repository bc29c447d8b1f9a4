"""Imports the fixtures that these tests share with other folders."""

from __future__ import annotations

from home_node import _member, _node_id, make_home, make_membership, make_owner, owner, owner_class  # noqa: F401
