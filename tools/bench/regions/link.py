"""A TCP relay that behaves like a long link: it delays, counts, limits and blocks the traffic.

It runs in its own process, so that it does not disturb the client that takes the measurements.
"""

from __future__ import annotations

import asyncio
import multiprocessing
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial

DELAY_S = 0.04
CHUNK_BYTES = 256 * 1024
LIMITED_CHUNK_BYTES = 1500
"""Replaces `CHUNK_BYTES` while the rate is limited, so that connections share the link fairly."""
CUT_POLL_S = 0.1
HOST = "127.0.0.1"
_context = multiprocessing.get_context("spawn")


class LongLink:
    """The link between two regions. Its attributes are shared with the relay's process."""

    def __init__(self, delay_s: float = DELAY_S) -> None:
        self.delay_s = _context.RawValue("d", delay_s)
        """The delay in each direction."""
        self.total_bytes = _context.RawValue("q", 0)
        """The TCP payload so far, in both directions."""
        self.bytes_per_s = _context.RawValue("q", 0)
        """The capacity of both directions together, or 0 for no limit."""
        self.is_cut = _context.RawValue("b", 0)
        self._free_at_s = 0.0

    @contextmanager
    def running(self, ports: Mapping[int, int]) -> Iterator[None]:
        """Relay from each port in ``ports`` to the port that it maps to."""
        process = _context.Process(target=self._run, args=(ports,), daemon=True)
        process.start()
        try:
            yield
        finally:
            process.kill()
            process.join()

    def _run(self, ports: Mapping[int, int]) -> None:
        """Serve the relay's ports in the child process, until the parent process exits."""

        async def serve() -> None:
            for port, target in ports.items():
                await asyncio.start_server(partial(self._relay, target), HOST, port)
            parent = multiprocessing.parent_process()
            assert parent is not None
            await asyncio.to_thread(parent.join)

        asyncio.run(serve())

    async def _relay(
        self, target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect an accepted connection to the port ``target``, and forward both directions."""
        try:
            far_reader, far_writer = await asyncio.open_connection(HOST, target)
        except OSError:
            writer.close()
            return
        await asyncio.gather(self._pump(reader, far_writer), self._pump(far_reader, writer))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction of a connection, and deliver each chunk `delay_s` later."""
        loop = asyncio.get_running_loop()
        limit = self.bytes_per_s
        with suppress(OSError):
            while data := await reader.read(_chunk_bytes(limit.value)):
                while self.is_cut.value:  # noqa: ASYNC110 - another process sets it
                    await asyncio.sleep(CUT_POLL_S)
                if rate := limit.value:
                    # Queue behind the chunks that all connections are already sending.
                    self._free_at_s = max(self._free_at_s, loop.time()) + len(data) / rate
                    await asyncio.sleep(self._free_at_s - loop.time())
                self.total_bytes.value += len(data)
                loop.call_later(self.delay_s.value, _write, writer, data)
                await writer.drain()
        loop.call_later(self.delay_s.value, writer.close)


def _chunk_bytes(bytes_per_s: int) -> int:
    # The event loop cannot sleep precisely enough for chunks of less than 10 ms.
    return max(LIMITED_CHUNK_BYTES, bytes_per_s // 100) if bytes_per_s else CHUNK_BYTES


def _write(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not writer.is_closing():
        writer.write(data)
