"""The client's I/O backends, for trio, asyncio and threads."""
