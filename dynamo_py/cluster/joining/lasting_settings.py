"""The settings that are fixed when a node becomes a member, and that a restart cannot change."""

from __future__ import annotations

from dynamo_py.cluster.state import ClusterState
from dynamo_py.config import NodeConfig


def settings_in_force(state: ClusterState, node: bytes) -> dict[str, str | int]:
    """Return the fixed settings of ``node``, or an empty dict if it is not a member yet."""
    member = state.members.get(node)
    if member is None:
        return {}
    return {
        "partitions": state.partitions,
        "replicas": state.replicas,
        "name": member.name,
        "zone": member.zone,
        "region": state.members.regions[member.region].name,
        "machine": member.machine,
        "weight": member.weight,
    }


def ignored_settings(config: NodeConfig, state: ClusterState, node: bytes) -> list[str]:
    """Return a warning for each setting that was specified but has no effect.

    Usually the reason is that a different value was fixed when this node became a member.
    """
    in_force = settings_in_force(state, node)
    if config.replicas == state.members.regions.founding_replicas:
        # The setting took effect, and stays in the configuration after N has been changed.
        in_force.pop("replicas", None)
    if not in_force.get("machine") and config.machine == in_force.get("name"):
        in_force.pop("machine")  # The setting only spells out the default.
    if not config.region:
        in_force.pop("region", None)  # An empty name stands for the cluster's only region.
    warnings = list(config.warnings())
    for setting, fixed in in_force.items():
        if setting in config.given and (given := getattr(config, setting)) != fixed:
            advice = "; use `dyn-cli cluster replicas`" if setting == "replicas" else ""
            warnings.append(
                f"{setting} is {fixed}, not {given}: it cannot be changed by a start{advice}"
            )
    return warnings
