"""A client process: ``python -m studies.overload.generator KIND URL [HTTP_ADDRESS ...]``.

It prints an empty line when it is ready. It then answers each line of phases with a line of
tallies, both in JSON, until its input ends.
"""

from __future__ import annotations

import asyncio
import os
import resource
import sys
from functools import partial

import msgspec

from dynamo_py.aio import open_store
from studies.overload.http_client import BUCKET, HttpPool
from studies.overload.kinds import Call, EtcdCalls, StoreCalls
from studies.overload.loads import OfferedLoad, Phase


async def _prepared(kind: str, url: str, *http_addresses: str) -> Call:
    if url.startswith("etcd://"):
        return partial(EtcdCalls(url.removeprefix("etcd://")).call, kind)
    store = await open_store(url)
    if kind != "http":
        return await StoreCalls(store).prepared(kind)
    # Otherwise, each put without a context would add a sibling.
    await store.admin.set_bucket(BUCKET, resolver="last_write_wins")
    await store.aclose()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    return HttpPool(http_addresses).put


async def main() -> None:
    """Run the loads that arrive on standard input."""
    call = await _prepared(*sys.argv[1:])
    await call(0)
    load = OfferedLoad(call)
    print(flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        tallies = await load.run(msgspec.json.decode(line, type=list[Phase]))
        print(msgspec.json.encode(tallies).decode(), flush=True)
    os._exit(0)  # An orderly exit would wait for the calls that have never ended.


if __name__ == "__main__":
    asyncio.run(main())
