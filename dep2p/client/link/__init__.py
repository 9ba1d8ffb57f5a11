"""The control link of a client, with a shell for each way to wait: asyncio, trio, and blocking calls."""
