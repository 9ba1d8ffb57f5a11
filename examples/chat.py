"""A chat room for the members of a realm, with history and presence. Run it on each machine, and type:

    python examples/chat.py ann

Each member keeps a copy of the history, so none has to stay online. What you type offline is sent when you are back.
"""

import asyncio
import os
import sys
import time
from contextlib import suppress

from dep2p.client import CaughtUp, Client, Dep2pError, HistoryGap, TopicMessage

WEEK_S = 7 * 86_400


async def show_messages(client: Client) -> None:
    """Print the last week, and then each new message."""
    async with client.subscribe("chat.said", since_s=WEEK_S, caught_up=True) as items:
        async for item in items:
            if isinstance(item, TopicMessage):
                at = time.strftime("%a %H:%M", time.localtime(item.published_at_s or item.received_at_s))
                print(at, "".join(filter(str.isprintable, item.body.decode(errors="replace"))), flush=True)
            elif isinstance(item, CaughtUp):
                print("* you are up to date", flush=True)
            elif isinstance(item, HistoryGap):
                print(f"* messages are missing: {item.reason}", flush=True)


async def show_presence(client: Client) -> None:
    """Print who else is here: they subscribe to a topic that has no messages."""
    async with client.subscribe("chat.here"), client.watch_topic_peers("chat.here") as changes:
        async for peers in changes:
            names = {member.peer: member.name for member in await client.members()}
            print("* here:", ", ".join(sorted(names.get(peer) or peer[-6:] for peer in peers)) or "nobody", flush=True)


async def main(name: str) -> None:
    """Chat until the end of standard input."""
    typed = asyncio.StreamReader()  # unlike a thread that reads, it does not delay Ctrl-C
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(typed), sys.stdin)
    os.set_blocking(sys.stdin.fileno(), True)  # on a terminal, asyncio has also made the output non-blocking
    async with Client.open(call_reconnect_s=60) as client, asyncio.TaskGroup() as tasks:
        await client.queues.of().create("chat", {"capture": "chat.said"})
        showing = [tasks.create_task(show(client)) for show in (show_messages, show_presence)]
        async for line in typed:
            try:
                await client.publish_reliably("chat.said", f"{name}: ".encode() + line.strip())
            except Dep2pError as error:
                print(f"* perhaps not sent: {error}", flush=True)
        for task in showing:
            task.cancel()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    problem = None
    try:
        with suppress(KeyboardInterrupt):
            asyncio.run(main(sys.argv[1]))
    except* Dep2pError as failed:
        problem = f"chat: {failed.exceptions[0]}"
    sys.exit(problem)
