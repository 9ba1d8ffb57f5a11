"""A node inside the program of its client: `Client.embedded`.

It is the daemon's node with the daemon's control API, and without listeners. The client's link to it is a pair of
function calls, so each verb has one implementation. Node and program share a thread; under asyncio, trio runs as a
guest of the program's event loop.
"""
