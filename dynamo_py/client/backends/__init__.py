"""The client's I/O backends, for trio, asyncio and threads.

on_trio, trio_waits                             start here: trio
on_asyncio, asyncio_links                       asyncio
on_threads, waits, in_threads                   the synchronous client
blocking_links, blocking_sockets, shared_links  its pool, and the link that threads share
"""
