"""Notes that equal laptops share, without a server. Install pycrdt, run this on each laptop, and type:

    python examples/notes.py ./attachments

    buy milk                  adds a line, also offline
    /send bob photo.jpg       sends a file to a member who is online

Each laptop stores every edit, and passes on those of the others. See docs/howto/equal-peers.md.
"""

import asyncio
import math
import os
import sys
from contextlib import suppress

from pycrdt import Array, Doc

from dep2p.client import Client, Dep2pError, TopicMessage

TOPIC = "notes.edits"

lines = Array[str]()
document = Doc({"lines": lines})


async def add_line(client: Client, text: str) -> None:
    """Edit the document, and return when one copy of the history has stored the change."""
    before = document.get_state()
    lines.append(text)
    published = await client.publish_reliably(TOPIC, document.get_update(before), wait_for=1)
    await published.wait()


async def apply_edit(edit: TopicMessage) -> None:
    """Merge a change. A CRDT takes changes in any order, and ignores those that it already has."""
    document.apply_update(edit.body)
    print("notes:", list(lines), flush=True)


async def send_attachment(client: Client, member: str, path: str) -> None:
    """Send a file. After an interruption, the same command sends only the rest."""
    try:
        sent = await client.send_file(member, path)
        print("sent", sent.path.name, flush=True)
    except (Dep2pError, OSError, ValueError) as error:
        print("not sent:", error, flush=True)


async def receive_attachments(client: Client, directory: str) -> None:
    """Store the files that members send."""
    async with client.receive_files(directory) as files:
        print("ready", flush=True)
        async for file in files:
            print("received", file.path.name, flush=True)


async def main(directory: str) -> None:
    """Rebuild the document from its whole history, and edit it until the end of standard input."""
    typed = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(typed), sys.stdin)
    os.set_blocking(sys.stdin.fileno(), True)  # on a terminal, asyncio has also made the output non-blocking
    async with Client.open(call_reconnect_s=60) as client, asyncio.TaskGroup() as tasks:
        await client.queues.of().create("notes", {"capture": TOPIC, "retention_s": math.inf})
        client.on_message(TOPIC, since_s=math.inf)(apply_edit)
        receiving = tasks.create_task(receive_attachments(client, directory))
        async for line in typed:
            text = line.decode(errors="replace").strip()
            match text.split(maxsplit=2):
                case ["/send", member, path]:
                    tasks.create_task(send_attachment(client, member, path))
                case _:
                    await add_line(client, text)
        receiving.cancel()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    problem = None
    try:
        with suppress(KeyboardInterrupt):
            asyncio.run(main(sys.argv[1]))
    except* (Dep2pError, OSError) as failed:
        problem = f"notes: {failed.exceptions[0]}"
    sys.exit(problem)
