"""A till of docs/howto/many-sites.md. Run `python till.py SHOP`, and type one item on each line."""

import math
import sys
import uuid

from dep2p.sync import Client

shop = sys.argv[1]
with Client(startup_wait_s=math.inf, call_reconnect_s=60) as client:

    @client.on_notify("command")
    def obey(command: str) -> None:
        """Carry out a command of the office."""
        print("command:", command, flush=True)

    with client.values("prices", int).follow() as prices:
        for item in map(str.strip, sys.stdin):
            if (cents := prices.get(item)) is None:
                print("no price for", item, flush=True)
                continue
            client.publish_reliably("sales", {"id": str(uuid.uuid7()), "shop": shop, "item": item, "cents": cents})
            print("sold", item, "for", cents, flush=True)
