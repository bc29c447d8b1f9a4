"""How the client waits for the network under trio, asyncio and threads."""
