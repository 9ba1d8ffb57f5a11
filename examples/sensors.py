"""A fleet: sensors publish, a collector hears them all, a newcomer gets the last values, an operator commands them.

    python examples/sensors.py sensor hall                        # beside a daemon: publishes sensors.hall.temp
    python examples/sensors.py collect invite.txt ./collector     # on one machine; needs no daemon
    python examples/sensors.py command blink                      # reaches every sensor, also one that is restarting
    python examples/sensors.py last                               # the last value of each place

The collector is a trio program with a loop of its own, and the node runs in it. `dep2p realm invite team >invite.txt`
makes its invite. A reading that is lost on its way stays lost, because the next one comes soon. Each reading is
retained as its topic's value, so `last` also shows a sensor that has stopped.
"""

import math
import sys
from contextlib import suppress
from pathlib import Path

import trio

from dep2p import Dep2pError, Lagged, PeerNotFoundError, Realm, TopicMessage
from dep2p.client import (
    Client,
    DaemonUnreachableError,
)

PATTERN = "sensors.*.temp"
COMMANDS = "commands.all"
PERIOD_S = 0.2
Board = dict[str, float]
"""The newest reading of each place."""


def measure() -> float:
    """Return the temperature, as far as a machine without a thermometer knows it."""
    return 20 + 2 * math.sin(trio.current_time())


async def sensor(place: str) -> None:
    """Publish a reading each PERIOD_S. Skip it while the daemon, or every keeper of values, is away."""
    async with Client.open() as client, trio.open_nursery() as nursery:
        await client.status()  # a wrong path is an error now, not a daemon that is away
        nursery.start_soon(obey, client)
        while True:
            with suppress(DaemonUnreachableError, PeerNotFoundError):
                await client.publish(f"sensors.{place}.temp", b"%.2f" % measure(), retain=True, headers={"unit": "C"})
            await trio.sleep(PERIOD_S)


async def obey(client: Client) -> None:
    """Carry out commands. Each is acknowledged when the loop asks for the next one."""
    async with client.subscribe(COMMANDS) as messages:
        print("ready", flush=True)
        async for message in messages:
            if isinstance(message, TopicMessage):
                print(f"command: {message.body.decode(errors='replace')}", flush=True)


async def command(text: str) -> None:
    """Send a command to all sensors, and name those that have not carried it out after half a minute."""
    async with Client.open() as client:
        published = await client.publish_reliably(COMMANDS, text, ttl_s=3_600)
        with trio.move_on_after(30):
            await published.wait()
        print(f"done by {len(published.acknowledged_by)}")
        for peer, why in published.missing.items():
            print(f"not yet by {peer}: {why}")


async def last() -> None:
    """Print the last reading of each place, and then the new ones."""
    async with Client.open() as client, client.subscribe(PATTERN, retained=True) as messages:
        async for message in messages:
            if isinstance(message, TopicMessage):
                print(message.topic, message.body.decode(errors="replace"), flush=True)


async def collect(board: Board, realm: Realm, directory: Path) -> None:
    """Write every reading on the board. The directory keeps this node's identity and the members that it knows."""
    async with Client.embedded(realm, data_dir=directory) as client, client.subscribe(PATTERN) as messages:
        async for message in messages:
            if isinstance(message, Lagged):
                if message.count:
                    print(f"{message.count} readings were lost", file=sys.stderr)
                continue
            try:
                celsius = float(message.body)
            except ValueError:
                print(f"{message.topic}: no number, of {message.sender}", file=sys.stderr)
                continue
            board[message.topic.split(".")[1]] = celsius


async def show(board: Board) -> None:
    """Print the board each second and clear it: the loop that this program had before."""
    while True:
        await trio.sleep(1)
        print(", ".join(f"{place} {celsius:.1f} °C" for place, celsius in sorted(board.items())) or "-", flush=True)
        board.clear()


async def collect_and_show(realm: Realm, directory: Path) -> None:
    """Run the two side by side."""
    board: Board = {}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(show, board)
        nursery.start_soon(collect, board, realm, directory)


if __name__ == "__main__":
    if (sys.argv[1:2], len(sys.argv)) not in ((["sensor"], 3), (["collect"], 4), (["command"], 3), (["last"], 2)):
        sys.exit(__doc__)
    problem = None
    try:
        with suppress(KeyboardInterrupt):
            if sys.argv[1] == "sensor":
                trio.run(sensor, sys.argv[2])
            elif sys.argv[1] == "command":
                trio.run(command, sys.argv[2])
            elif sys.argv[1] == "last":
                trio.run(last)
            else:
                trio.run(collect_and_show, Realm.from_invite(Path(sys.argv[2]).read_text()).realm, Path(sys.argv[3]))
    except* Dep2pError as failed:
        problem = f"sensors: {failed.exceptions[0]}"
    sys.exit(problem)
