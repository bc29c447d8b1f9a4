"""The commands `security init`, `security renew` and `security revoke-certificate`."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import command
from dyn_cli.framework.options import Settings, UserPath
from dyn_cli.framework.output import Answer
from dyn_cli.framework.rules import FOLDER

if TYPE_CHECKING:
    from dyn_cli.security.files import SecurityFiles

_local_command = partial(command, acts_on="the files in DIR", rules={"directory": FOLDER})
_directory = click.argument("directory", metavar="DIR", type=UserPath(path_type=Path))


def _checked_hosts(
    ctx: click.Context, param: click.Parameter, value: Sequence[str]
) -> Sequence[str]:
    """Return the hosts unchanged, or raise a usage error if one is not valid in a certificate."""
    if value:  # This import is slow, so skip it if possible.
        from dynamo_py.net.security.certificates import fits_a_host
    for host in value:
        if not _is_host(host):
            raise click.BadParameter(
                f"{host!r} is no host: write a name or an IP address, without scheme and port"
            )
        if not fits_a_host(host):
            raise click.BadParameter(
                f"{host!r} would fit no node, since a * needs two names after it: name each node"
                f" ({host.replace('*', 'n1')}), or have them advertise longer names"
                f" ({host}.NAMESPACE.svc in Kubernetes)"
            )
    return value


def _is_host(text: str) -> bool:
    with suppress(ValueError):
        return bool(ip_address(text))
    return re.fullmatch(r"(\*\.)?[\w-]+(\.[\w-]+)*", text, re.ASCII) is not None


_hosts = click.option(
    "--host",
    "hosts",
    multiple=True,
    callback=_checked_hosts,
    help="A host name or IP address at which the nodes are reached. May be repeated.",
)


@_local_command("init")
@_directory
@_hosts
@click.option("--admin", default="admin", help="The name of the first admin.")
def init(settings: Settings, directory: Path, hosts: Sequence[str], admin: str) -> Answer:
    """Create a CA, and node and admin certificates.

    The node certificate is valid for localhost and for each --host. Without --host, it is valid for
    localhost and this machine's name. An existing certificate authority (CA) is never overwritten.

    \b
    Examples:
      dyn-cli security init certs --host db1.example.com --host db2.example.com
      dyn-cli node run --name n1 --data n1 --security certs/nodes

    \b
    Files created in DIR:
      ca.key     the CA's private key; keep it safe and off the nodes
      ca.crt     the CA's certificate, which clients trust: DYN_TLS=ca.crt
      admin.pem  the first admin's certificate and key:
                 DYN_CREDENTIAL=cert:admin.pem
      nodes/     copy this directory to each node and pass it to --security
    """
    from dyn_cli.security.files import SecurityFiles
    from dynamo_py.runtime.observability.shell import quoted

    files = SecurityFiles(directory)
    files.create(hosts or [socket.gethostname()], admin)
    return Answer(
        _document(files),
        (
            f"copy {files.nodes} to each node, and start it with --security {quoted(files.nodes)}",
            f"its certificate is for: {', '.join(files.hosts())}",
            f"keep {directory / 'ca.key'} safe: it can let anybody in",
            "",
            f"To use the cluster as {admin}:",
            *(f"export {name}={quoted(value)}" for name, value in files.variables.items()),
        ),
    )


@_local_command("renew")
@_directory
@_hosts
@click.option(
    "--authority",
    is_flag=True,
    help="Create a new CA instead. It signs certificates from the next renewal onwards.",
)
@click.option(
    "--user",
    help="Issue a certificate for this user instead. It is written with its key to"
    " DIR/users/NAME.pem.",
)
def renew(
    settings: Settings, directory: Path, hosts: Sequence[str], authority: bool, user: str | None
) -> Answer:
    """Issue new certificates with the CA in DIR.

    The new node certificate is valid for the same hosts as before, plus any that you add with
    --host.

    Copy DIR/nodes to the nodes again. They reload it within seconds, without a restart.

    \b
    To rotate the certificate authority (CA):
      1. Run `dyn-cli security renew DIR --authority`.
      2. Copy DIR/nodes to all nodes, and DIR/ca.crt to all clients.
      3. Run `dyn-cli security renew DIR`.
      4. Copy DIR/nodes to all nodes again.
    """
    from dyn_cli.security.files import SecurityFiles
    from dynamo_py.runtime.observability.shell import command_line, quoted

    files = SecurityFiles(directory)
    if user is not None:
        without_effect("--host", "--authority", reason="with --user")
        path = files.sign_user(user)
        credential = f"cert:{path.absolute()}"
        add = command_line("security user add", user, no_password=True)
        then = f"give {path} to {user}, and run {add}"
        export = f"export DYN_CREDENTIAL={quoted(credential)}"
        return Answer({"credential": credential}, (then, export))
    if authority:
        without_effect("--host", reason="with --authority: add the host at the next renewal")
        files.add_authority()
        text: tuple[str, ...] = (
            f"copy {files.nodes} to each node, and {files.authorities} to each client; then",
            f"run {command_line('security renew', directory)}",
        )
    else:
        files.renew(hosts)
        text = (f"copy {files.nodes} to each node, which loads it without a restart",)
    return Answer(_document(files), text)


@_local_command("revoke-certificate")
@_directory
@click.argument("file", type=UserPath(exists=True, dir_okay=False, path_type=Path))
def revoke_certificate(settings: Settings, directory: Path, file: Path) -> Answer:
    """Revoke a certificate that the CA in DIR has signed.

    Copy DIR/nodes to the nodes again. Within seconds, they reject the certificate and close the
    connections that use it.

    \b
    Example:
      dyn-cli security revoke-certificate certs certs/users/alice.pem
    """
    from dyn_cli.security.files import SecurityFiles

    files = SecurityFiles(directory)
    path = files.revoke(file)
    text = f"copy {files.nodes} to each node: it is read without a restart"
    return Answer({"list": str(path.absolute())}, (text,))


def _document(files: SecurityFiles) -> dict[str, object]:
    return {
        "nodes": str(files.nodes.absolute()),
        "hosts": files.hosts(),
        "tls": files.variables["DYN_TLS"],
        "credential": files.variables["DYN_CREDENTIAL"],
    }
