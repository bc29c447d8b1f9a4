"""`security init`, `renew` and `revoke-certificate`: the certificates of nodes and users."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import command
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer

if TYPE_CHECKING:
    from dyn_cli.security.files import SecurityFiles

_directory = click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))


def _checked_hosts(
    ctx: click.Context, param: click.Parameter, value: Sequence[str]
) -> Sequence[str]:
    """The hosts as they are; a usage error for what no certificate can name."""
    if value:  # Here, since it takes long to load.
        from dynamo_py.security.certificates import fits_a_host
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
    help="A host name or IP address by which nodes are reached; may be repeated.",
)


@command("init")
@_directory
@_hosts
@click.option("--admin", default="admin", help="The name of the first admin.")
def init(settings: Settings, directory: Path, hosts: Sequence[str], admin: str) -> Answer:
    """Make an authority, and certificates for nodes and an admin.

    The nodes' certificate is for localhost and for each --host; without any, for this machine's
    name. An existing authority is never overwritten.

    \b
    Examples:
      dyn-cli security init certs --host db1.example.com --host db2.example.com
      dyn-cli node run --name n1 --data n1 --security certs/nodes

    \b
    ca.key      the authority's key: keep it off the nodes, and safe
    ca.crt      tells clients which nodes to trust: DYN_TLS
    admin.pem   the first admin's certificate and key: DYN_CREDENTIAL=cert:admin.pem
    nodes/      copy this to each node, and name it with --security
    """
    from dyn_cli.security.files import SecurityFiles

    files = SecurityFiles(directory)
    files.create(hosts or [socket.gethostname()], admin)
    return Answer(
        _document(files),
        (
            f"copy {files.nodes} to each node, and start it with --security {files.nodes}",
            f"its certificate is for: {', '.join(files.hosts())}",
            f"keep {directory / 'ca.key'} safe: it can let anybody in",
            "",
            f"To use the cluster as {admin}:",
            *(f"export {name}={value}" for name, value in files.variables.items()),
        ),
    )


@command("renew")
@_directory
@_hosts
@click.option(
    "--authority",
    is_flag=True,
    help="Make the next authority instead: certificates are signed by it from the next renewal on.",
)
@click.option(
    "--user", help="Make a certificate for this user instead, with its key in DIR/users/NAME.pem."
)
def renew(
    settings: Settings, directory: Path, hosts: Sequence[str], authority: bool, user: str | None
) -> Answer:
    """Make new certificates by the authority in DIR.

    They name the same hosts as before, and those that --host adds.

    Copy DIR/nodes to the nodes again: they load it within seconds, without a restart.

    \b
    To change the authority:
      dyn-cli security renew DIR --authority    then copy DIR/nodes to all nodes, ca.crt to clients
      dyn-cli security renew DIR                then copy DIR/nodes to all nodes again
    """
    from dyn_cli.security.files import SecurityFiles

    files = SecurityFiles(directory)
    if user is not None:
        path = files.sign_user(user)
        credential = f"cert:{path.absolute()}"
        then = f"give {path} to {user}, and run dyn-cli security user add {user} --no-password"
        return Answer({"credential": credential}, (then, f"export DYN_CREDENTIAL={credential}"))
    if authority:
        files.add_authority()
        text: tuple[str, ...] = (
            f"copy {files.nodes} to each node, and {files.authorities} to each client; then",
            f"run dyn-cli security renew {directory}",
        )
    else:
        files.renew(hosts)
        text = (f"copy {files.nodes} to each node, which loads it without a restart",)
    return Answer(_document(files), text)


@command("revoke-certificate")
@_directory
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
def revoke_certificate(settings: Settings, directory: Path, file: Path) -> Answer:
    """Revoke a certificate that the authority in DIR has signed.

    Copy DIR/nodes to the nodes again: within seconds they refuse it, and end its connections.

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
