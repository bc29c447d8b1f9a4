"""The path under which a reverse proxy publishes the node.

The proxy removes that path from each request, and names it in ``X-Forwarded-Prefix``. The node puts
it in front of the paths in its responses. The header needs no trust, because it affects neither
routing nor stored data, and only changes the response to the request that has it.
"""

from __future__ import annotations

import re

from dynamo_py.server.http.protocol.exchange import HttpRequest

# No segment is empty, because a path that starts with "//" names another host.
_SUB_PATH = re.compile(r"((?:/[\w.~%-]+)+)/?", re.ASCII)


def public_path(request: HttpRequest, path: str) -> str:
    """Return the path at which the request's client reaches the node's own ``path``.

    A header that is not a plain path is ignored.
    """
    header = request.headers.get("x-forwarded-prefix")
    found = _SUB_PATH.fullmatch(header) if header else None
    return found[1] + path if found else path
