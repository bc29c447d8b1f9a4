"""The settings that hold since a node became a member, whatever it is started with."""

from __future__ import annotations

from dynamo_py.cluster.state import ClusterState
from dynamo_py.config import NodeConfig


def settings_in_force(state: ClusterState, node: bytes) -> dict[str, str | int]:
    """The values of these settings for ``node``; empty before it is a member."""
    member = state.members.get(node)
    if member is None:
        return {}
    return {
        "partitions": state.partitions,
        "replicas": state.replicas,
        "name": member.name,
        "zone": member.zone,
        "machine": member.machine,
        "weight": member.weight,
    }


def ignored_settings(config: NodeConfig, state: ClusterState, node: bytes) -> list[str]:
    """Each setting that was given, and does not hold: a line that says why.

    Most of them differ from what holds since this node became a member.
    """
    return config.warnings() + [
        f"{setting} is {held}, not {getattr(config, setting)}: it cannot be changed by a start"
        for setting, held in settings_in_force(state, node).items()
        if setting in config.given and getattr(config, setting) != held
    ]
