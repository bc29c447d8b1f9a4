"""Imports the fixtures that these tests share with other folders."""

from __future__ import annotations

from home_node import _node_id, make_home  # noqa: F401
