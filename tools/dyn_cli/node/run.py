"""The `node run` command, which runs a node in the foreground until a signal stops it."""

from __future__ import annotations

import faulthandler
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.checks import is_given, without_effect
from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.failures import ExitStatus, message_of, status_of
from dyn_cli.framework.options import Settings, UserPath
from dyn_cli.framework.output import note, print_text
from dyn_cli.node.setting_options import SETTING_RULES, with_setting_options
from dyn_cli.node.settings import config_of

if TYPE_CHECKING:
    from dynamo_py.config import NodeConfig
    from dynamo_py.node.systemd.notifications import Notifier
    from dynamo_py.runtime.environment import Sisters


@command("run", acts_on="the node that it starts", rules=SETTING_RULES)
@click.option(
    "--config",
    "config_file",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    help="A TOML file with settings, which options override. `dyn-cli config get` lists"
    " all settings. A setting has the same name as its option, unless another name is shown"
    " in parentheses.",
)
@click.option(
    "--check",
    is_flag=True,
    default=None,
    help="Only check the settings, certificates, data directory and ports, and exit with 0 or with"
    " the status of a failed start. This changes nothing, and works beside the running node.",
)
@with_setting_options
def run(settings: Settings, /, config_file: Path | None, check: bool | None, **given: Any) -> int:
    """Run one node in the foreground, or several with --processes.

    \b
    Examples:
      dyn-cli node run --name n1 --data n1
      dyn-cli node run --name n2 --data n2 --listen 127.0.0.1:7710 \\
        --peer-listen 127.0.0.1:7711 --seed 127.0.0.1:7701

    You can also set each setting with an environment variable, such as DYN_NODE_HTTP_LISTEN.
    Options override environment variables.

    The node logs to stderr. On SIGTERM or Ctrl-C, it finishes the requests in flight and then
    exits. A second Ctrl-C stops it immediately.
    """
    without_effect("--json", reason="on the log: use --log-format json")
    # --data may precede the command's name. `settings.data` may also come from DYN_URL.
    if given["data_dir"] is None and is_given("--data"):
        given["data_dir"] = str(settings.data)
    config = config_of(config_file, given)
    if not config.http_listen:
        without_effect("--http-advertise", reason="without --http")
    from dynamo_py.node import process
    from dynamo_py.node.process_configs import sisters_of
    from dynamo_py.node.surplus_nodes import surplus_members
    from dynamo_py.node.systemd.notifications import notifier_of
    from dynamo_py.runtime.observability.log import log_to_stderr, set_logging

    log_to_stderr(time.monotonic)
    set_logging(config.log_level, config.log_format)
    notifier = notifier_of(os.environ)
    if check:
        # Leave out the surplus nodes, because only an open store tells whether they would run.
        return _check_nodes(_configs_of(config, ()), notifier)
    _offer_security(config)
    surplus = surplus_members(config)
    sisters = sisters_of(config, surplus)
    if config.processes > 1 or surplus:
        return run_nodes(_configs_of(config, surplus), notifier, sisters)
    if notifier is not None:
        return _run_supervised(config, notifier, sisters)
    process.run(config, sisters=sisters)
    return ExitStatus.DONE


def _configs_of(config: NodeConfig, surplus: Sequence[int]) -> list[NodeConfig]:
    """Return the configurations of all nodes of this machine, or raise a usage error."""
    from dynamo_py.errors import InvalidRequest
    from dynamo_py.node.process_configs import configs_of

    try:
        configs = configs_of(config, surplus)
    except InvalidRequest as error:
        raise usage_error(message_of(error)) from None
    _warn_of_other_disks(config)
    return configs


def _check_nodes(configs: Sequence[NodeConfig], notifier: Notifier | None) -> int:
    """Report whether each node could start, and return the status of the first that could not."""
    from dynamo_py.errors import DynamoError
    from dynamo_py.node.start_check import check_start
    from dynamo_py.node.systemd.service import NodeService
    from dynamo_py.storage.directory import holds_node

    warnings: list[str] = []
    for config in configs:
        try:
            warnings += check_start(config)
        except DynamoError as error:
            note(f"{config.name} cannot start: {message_of(error)}")
            if notifier is None:
                return status_of(error)
            service = NodeService(notifier)
            service.has_run_before = holds_node(Path(config.data_dir))
            return service.final_status(error) or status_of(error)
    for warning in dict.fromkeys(warnings):
        note(f"warning: {warning}")
    print_text(f"{', '.join(config.name for config in configs)} can start")
    return ExitStatus.DONE


def _offer_security(config: NodeConfig) -> None:
    """Explain how to enable security if this node is creating a cluster that is open to anyone.

    This prints only at the node's first start. The log has its own warning at every start.
    """
    from dynamo_py.net.security.exposure import exposure, hosts_of_cluster, init_command
    from dynamo_py.runtime.observability.shell import quoted
    from dynamo_py.storage.directory import NODE_FILE

    # A node may create a cluster if it has no seeds, or waits for `expect` seeds to found one.
    is_founder = config.expect or not config.seeds
    if not is_founder or config.security.directory or config.log_format != "text":
        return
    warning = exposure(
        config.security, filter(None, (config.listen, config.peer_listen, config.http_listen))
    )
    # `NODE_FILE` exists if the node has run before.
    if not warning or (Path(config.data_dir) / NODE_FILE).exists():
        return
    start = " ".join(map(quoted, ["dyn-cli", *sys.argv[1:], "--security", "certs/nodes"]))
    click.echo(
        f"{warning[0].upper()}{warning[1:]}.\n"
        "To choose who may, stop it, and start it with certificates:\n\n"
        f"  {init_command(hosts_of_cluster(config))}\n"
        f"  {start}\n\n"
        "Each machine of the cluster needs its --host there, and a copy of certs/nodes.\n"
        "If everybody may, set DYN_NODE_SECURITY_MODE=off.\n",
        err=True,
    )


def _warn_of_other_disks(config: NodeConfig) -> None:
    from dynamo_py.node.process_configs import directories_on_other_disks
    from dynamo_py.runtime.observability.log import get_logger

    if directories := directories_on_other_disks(config):
        get_logger("dynamo_py.node.processes").warning(
            "additional nodes store their data outside the disk of the first node",
            directories=" ".join(directories),
            advice=f"move all data into subdirectories, such as {Path(config.data_dir, 'node')}",
        )


def run_nodes(
    configs: Sequence[NodeConfig], notifier: Notifier | None = None, sisters: Sisters | None = None
) -> int:
    """Fork one process per node, run the nodes, and return the exit status.

    The function returns both in the parent and in each child. Every log line names its node.
    Pass ``sisters`` if the nodes must count as one machine.
    """
    from dynamo_py.node.processes import run_each
    from dynamo_py.runtime.environment import NO_SISTERS
    from dynamo_py.runtime.observability.log import log_to_stderr, set_logging

    # In a child, the result is the node to run. In the parent, it is the exit status.
    child = run_each(configs, time.monotonic, notifier)
    if isinstance(child, int):
        return child
    log_to_stderr(time.monotonic, child.config.name)
    set_logging(child.config.log_level, child.config.log_format)
    return _run_supervised(child.config, child.notifier, sisters or NO_SISTERS)


def _run_supervised(config: NodeConfig, notifier: Notifier | None, sisters: Sisters) -> int:
    """Run a node for a supervisor: log the error that ends the node, and return the exit status."""
    from dynamo_py.errors import DynamoError
    from dynamo_py.node import process
    from dynamo_py.node.systemd.service import NodeService
    from dynamo_py.runtime.observability.log import get_logger

    service = None
    if notifier is not None:
        service = NodeService(notifier)
        faulthandler.enable()  # The watchdog's SIGABRT then shows where the node hangs.
    try:
        process.run(config, service, sisters=sisters)
    except DynamoError as error:
        get_logger("dynamo_py.node.process").error("node has to end", reason=error.message)
        final_status = service.final_status(error) if service else None
        return final_status or status_of(error)
    return ExitStatus.DONE
