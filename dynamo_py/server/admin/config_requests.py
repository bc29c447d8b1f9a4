"""Reads the settings of a running node, and changes the settings that need no restart.

Any node accepts these requests, and forwards them to the node that they name. A change lasts only
until that node restarts, because its configuration file is not modified.

`NodeConfig.given` records the origin of each setting that was set explicitly: a command-line
option (``--name``), the path of a file (which contains a ``/``), or an environment variable.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import (
    SETTINGS,
    NodeConfig,
    nearest_setting,
    value_of,
    variable_of,
    with_values,
)
from dynamo_py.errors import (
    InvalidRequest,
    NodeUnavailable,
    PermissionDenied,
    ProtocolError,
    WrongState,
)
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.runtime.setting_values import parsed, written
from dynamo_py.server.dispatch import ClientHandlers
from dynamo_py.wire.client.settings import Config, GetConfig, SetConfig, SettingInForce

ANSWER_S = 2.0
"""How long to wait for the reply to a forwarded request."""
_SECRET = re.compile("password|passphrase|secret|token|credential")
_CONFIG_SET = "config set"

log = get_logger("dynamo_py.server.admin.config_requests")


class RunningConfig:
    """The current settings of this node, including changes made at runtime."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        in_force: Callable[[], Mapping[str, Any]],
        apply: Callable[[NodeConfig], None],
    ) -> None:
        """``in_force`` returns the values that the cluster or the system has chosen, which override
        those in ``config``.

        ``apply`` switches the node to a new configuration. That configuration differs only in
        settings that can change at runtime.
        """
        self._at_start = self._config = config
        self._in_force = in_force
        self._apply = apply

    def answer(self, message: GetConfig | SetConfig, is_unauthenticated: bool = False) -> Config:
        """Return all settings for `GetConfig`, or apply `SetConfig` and return the changed ones.

        Raises `InvalidRequest` or `WrongState` if a change is not allowed. Raises
        `PermissionDenied` if a peer without a certificate tries to change a security setting.
        """
        if isinstance(message, SetConfig):
            if is_unauthenticated and message.is_about_security and self._config.security.directory:
                raise PermissionDenied(
                    "settings of security are taken from nodes with certificates alone: ask"
                    f" {self._config.name} itself"
                )
            return self._set(message.changes)
        return Config(self._config.name, [self._setting_in_force(name) for name in SETTINGS])

    def _set(self, changes: list[tuple[str, str]]) -> Config:
        """Apply pairs of a setting's name and its new value as text, and return the changed rows.

        Nothing is applied if a value is invalid, or would cause a new warning about the settings.
        """
        values: dict[str, Any] = {}
        for name, text in changes:
            if name in values:
                raise InvalidRequest(f"{name} is given twice")
            values[name] = self._new_value(name, text)
        is_required = self._in_force().get("security.mode") == "required"
        if is_required and values.get("security.mode") == "off":
            raise WrongState(
                "security.mode is required, and goes to off by way of optional: first set that on"
                " every node, else this one loses the others"
            )
        # Clear the origins for the check, so that an error does not blame a file or an option.
        given = {**self._config.given, **dict.fromkeys(values, "")}
        changed = with_values(self._config, {**values, "given": given}).checked()
        if wrong := [why for why in changed.warnings() if why not in self._config.warnings()]:
            raise InvalidRequest(wrong[0])
        log.info(
            "settings changed",
            **{name: written(value) for name, value in values.items() if not is_secret(name)},
        )
        self._apply(changed)
        # Record this command as the new origin. `keep` tells the user how to make a change last.
        given |= dict.fromkeys(values, _CONFIG_SET)
        self._config = with_values(changed, {"given": given})
        rows = [
            self._setting_in_force(name)._replace(keep=self._how_to_persist(name, values[name]))
            for name in values
        ]
        return Config(self._config.name, rows)

    def _new_value(self, name: str, text: str) -> Any:
        """Parse ``text`` as the new value of the setting ``name``.

        Raises `InvalidRequest` if the name or value is invalid, and `WrongState` if the setting
        cannot change at runtime.
        """
        if name not in SETTINGS:
            near = nearest_setting(name)
            raise InvalidRequest(
                f"{name} is no setting: "
                + (f"did you mean {near}?" if near else "`dyn-cli config get` shows all")
            )
        try:
            value = parsed(text, SETTINGS[name].type)
        except InvalidRequest as error:
            raise InvalidRequest(f"{name}: {error.message}") from None
        change = SETTINGS[name].change
        if change.since:  # This names the event that has fixed the setting for good.
            raise WrongState(f"{name} holds since {change.since}")
        if change.when != "now":
            raise WrongState(f"{name} needs a restart: {self._how_to_persist(name, value)}")
        return value

    def _setting_in_force(self, name: str) -> SettingInForce:
        """Describe the value that a setting has now, and its origin. A secret is hidden."""
        setting = SETTINGS[name]
        value = value_of(self._config, name)
        set_by = self._config.given.get(name, "")
        actual = self._in_force().get(name, value)
        if actual != value:
            value = actual
            if setting.change.since:  # The cluster has fixed the value at some earlier time.
                set_by = "cluster"
        if value and is_secret(name):
            value = "(hidden)"
        default = "" if setting.default is msgspec.NODEFAULT else json.dumps(setting.default)
        return SettingInForce(name, json.dumps(value), default, set_by, setting.change.when)

    def _how_to_persist(self, name: str, value: object) -> str:
        """Return instructions that tell the user how to keep ``value`` after a restart."""
        given = self._at_start.given
        origin = given.get(name, "")
        if value is None:  # Neither a file nor an environment variable can express None.
            where = f"take {name} out of" if "/" in origin else "start the node without"
            return f"{where} {origin or name}"
        # If the setting came from an option or an environment variable, change it there.
        if origin.startswith("--"):
            return f"start the node with {origin} {_plain(value)}"
        if origin and "/" not in origin:
            return f"set {origin}={_plain(value)}"
        # A program has started the node, because the command line would have given `data_dir` an
        # origin.
        if not given.get("data_dir"):
            return f"pass {name.partition('.')[0]} to open_node"
        # Prefer the setting's own file, and then a file from which any other setting came.
        file = origin or next((path for path in given.values() if "/" in path), None)
        if file is None:
            return f"set {variable_of(name)}={_plain(value)} in the node's environment"
        section, _, short = name.rpartition(".")
        place = f" below [{section}]" if section else ""
        return f"write {short} = {written(value)}{place} into {file}"


def is_secret(name: str) -> bool:
    """Return whether the setting ``name`` is a secret, whose value must never be shown."""
    return _SECRET.search(name) is not None


def _plain(value: object) -> str:
    """Format ``value`` as a user would type it in a shell."""
    if isinstance(value, float):
        return repr(value).removesuffix(".0")
    if isinstance(value, bool):
        return written(value)
    return quoted(",".join(value) if isinstance(value, tuple) else value)


class ConfigRequests:
    """Handles client requests that read or change the settings of any node in the cluster."""

    def __init__(self, own: RunningConfig, view: Callable[[], ClusterView], links: Links) -> None:
        self._own = own
        self._view = view
        self._links = links
        self.handlers: ClientHandlers = dict.fromkeys((GetConfig, SetConfig), self.answer)

    async def answer(self, message: GetConfig | SetConfig) -> Config:
        """Handle the request locally, or forward it to the node that it names, and return the
        reply.

        Raises `InvalidRequest` or `WrongState` if that node rejects the request, and
        `NodeUnavailable` if it is down.
        """
        view = self._view()
        if not message.node:
            return self._own.answer(message)
        node = view.member_named(message.node)
        if node.node == view.me:
            return self._own.answer(message)
        if not view.is_up(node.node):
            raise NodeUnavailable(f"{message.node} is {node.state}", outcome="not_applied")
        changes = message.changes if isinstance(message, SetConfig) else None
        # An empty name makes the receiver answer for itself.
        forwarded = GetConfig("") if changes is None else SetConfig("", changes)
        reply = await self._links.ask(node.peer_address, forwarded, wait_s=ANSWER_S, node=node.node)
        if not isinstance(reply, Config):
            text = f"{message.node} answered with a {type(reply).__name__}"
            raise ProtocolError(text, outcome="unknown")
        return reply
