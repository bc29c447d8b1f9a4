"""The host names of this machine, as far as its own files tell them: no name server is asked."""

from __future__ import annotations

import socket
from pathlib import Path

HOSTS, RESOLVER = Path("/etc/hosts"), Path("/etc/resolv.conf")


def machine_names(hosts: Path = HOSTS, resolver: Path = RESOLVER, name: str = "") -> set[str]:
    """The name of this machine, those beside it in ``/etc/hosts``, and with its domains behind it.

    All are in lower case. ``name`` is for tests.
    """
    own = (name or socket.gethostname()).lower()
    found = {own}
    for words in _lines(hosts):
        if own in words[1:]:
            found.update(words[1:])
    for kind, *domains in _lines(resolver):
        if kind in ("search", "domain"):
            found.update(f"{own}.{domain.strip('.')}" for domain in domains)
    return found


def _lines(file: Path) -> list[list[str]]:
    """The words of each line that has any, without comments."""
    try:
        text = file.read_text(errors="replace").lower()
    except OSError:
        return []
    return [words for line in text.splitlines() if (words := line.partition("#")[0].split())]
