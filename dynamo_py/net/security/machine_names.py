"""Finds this machine's host names from local files, without any DNS lookup."""

from __future__ import annotations

import socket
from pathlib import Path

HOSTS, RESOLVER = Path("/etc/hosts"), Path("/etc/resolv.conf")


def machine_names(hosts: Path = HOSTS, resolver: Path = RESOLVER, name: str = "") -> set[str]:
    """Return the names of this machine, in lower case.

    These are its host name, its aliases in ``/etc/hosts``, and its host name combined with each
    search domain in ``/etc/resolv.conf``. Tests can override the host name with ``name``.
    """
    own = (name or socket.gethostname()).lower()
    found = {own}
    # Each line has an IP address, followed by all names of that address.
    for words in _lines(hosts):
        if own in words[1:]:
            found.update(words[1:])
    for kind, *domains in _lines(resolver):
        if kind in ("search", "domain"):
            found.update(f"{own}.{domain.strip('.')}" for domain in domains)
    return found


def _lines(file: Path) -> list[list[str]]:
    """Return the words on each non-empty line of a file, ignoring comments."""
    try:
        text = file.read_text(errors="replace").lower()
    except OSError:
        return []
    return [words for line in text.splitlines() if (words := line.partition("#")[0].split())]
