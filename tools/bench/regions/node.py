"""Runs `dyn-cli` with some peer addresses redirected to the link between regions.

The first argument is a JSON object that maps these addresses to the link's addresses. Advertising
the link's addresses instead would also send the traffic within a region through it.
"""

from __future__ import annotations

import json
import sys

from dyn_cli.__main__ import main
from dynamo_py.net.tcp.real_environment import TcpTransport
from dynamo_py.runtime.environment import Connection

if __name__ == "__main__":
    redirects: dict[str, str] = json.loads(sys.argv.pop(1))
    connect_directly = TcpTransport.connect

    async def _connect(self: TcpTransport, address: str) -> Connection:
        return await connect_directly(self, redirects.get(address, address))

    TcpTransport.connect = _connect  # type: ignore[method-assign]
    main()
