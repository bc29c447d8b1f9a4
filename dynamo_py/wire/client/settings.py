"""Reading and changing the settings of a running node."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import LIVE_NODE, Message, Request, message, request
from dynamo_py.wire.rights import ADMIN_ALL


class SettingInForce(NamedTuple):
    """The current value of one setting on a running node."""

    name: str
    """The name of the setting."""
    value: str
    """The current value, as JSON."""
    default: str
    """The default value as JSON, or empty if the setting has no default."""
    set_by: str
    """The source of the value: a command-line option, an environment variable, the path of a file,
    ``config set``, or ``cluster`` if the cluster determines the value. It is empty for a default,
    and for a value from the program that embeds the node."""
    change: str
    """``now`` if a new value takes effect immediately, ``restart`` if it needs a restart, or
    ``never`` if the setting cannot be changed."""
    keep: str = ""
    """Instructions for keeping the new value after a restart. It is set only in the reply to
    `SetConfig`."""


@message(106, since=1)
class Config(Message, frozen=True):
    """The reply to `GetConfig` and `SetConfig`."""

    node: str
    """The name of the node."""
    settings: list[SettingInForce]
    """All settings for `GetConfig`, or only the changed settings for `SetConfig`."""


@request(104, changes_state=False, needs=ADMIN_ALL, nodes_ask=True, since=1)
class GetConfig(Request[Config], frozen=True):
    """Request the settings of a running node.

    You can send this to any node, which forwards it to the named node with an empty ``node`` field.
    """

    node: str
    """The name of the node, or empty for the node that receives the request."""


@request(105, changes_state=True, needs=ADMIN_ALL, nodes_ask=True, since=1, delivery=LIVE_NODE)
class SetConfig(Request[Config], frozen=True):
    """Change settings of a running node until it restarts.

    Either all changes are applied or none. The request is forwarded in the same way as `GetConfig`.
    """

    node: str
    """The name of the node, or empty for the node that receives the request."""
    changes: list[tuple[str, str]]
    """Pairs of a setting's name and its new value, written as on the command line."""

    @property
    def is_about_security(self) -> bool:
        """Whether the request changes a setting that controls access once security is required."""
        names = (name for name, _ in self.changes)
        return any(name.startswith("security.") and name != "security.mode" for name in names)
