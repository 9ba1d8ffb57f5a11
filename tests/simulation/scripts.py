"""Scripts that take the next value and end by themselves, beside the services of their topic.

A step ``script`` names a service, and runs one process with that service's filter on its node. With an ``amount`` the
script passes ``keep_seat=False``. The contract holds for the services as ever, and a script gets no stale value.
"""

import trio

from dep2p import Dep2pError, Lagged
from dep2p.testing.virtual_time import on_machine
from tests.simulation.days import slower_program
from tests.simulation.history import message_in
from tests.simulation.paths import NEWS_S

_WAIT_S = 5
_SEAT_S = 60
_ORDINARY = ("script", "deploy", "stuck")


def scripts(draft):
    """A script takes the next value every 20 s, on a node whose slower service is deployed meanwhile."""
    rng = draft.rng
    quick, slow = slower_program(draft)
    senders = (each for each in draft.plan.senders if each.channel == quick.channel and each.kind != "mqtt0")
    sender, from_s, says_so = next(senders), draft.moment_s(), rng.randrange(2)
    draft.send(sender, *(from_s + each for each in range(0, 70, 3)), count=1)
    draft.step(from_s + rng.uniform(15, 45), "deploy", slow, 8)
    for run in range(4):
        draft.step(from_s + 20 * run, "script", quick, amount=says_so)


async def run_script(world, history, step):
    service = history.plan.actors[step.actor]
    topic, began_s = service.only_topic or f"data.{service.channel}.*", trio.current_time()
    try:
        with on_machine(step.machine), trio.move_on_after(_WAIT_S):
            async with (
                world.client(step.machine, None, "script.py") as client,
                client.subscribe(topic, keep_seat=False if step.amount else None) as items,
            ):
                async for item in items:
                    if not isinstance(item, Lagged):
                        history.note(service.name, "script got", message_in(bytes(item.body)), began_s)
                        break
    except* Dep2pError:
        history.note(service.name, "script failed")


def stale_values(history):
    """Yield what a script has got although its service had handled it well before the script began.

    A fault may have lost the service's confirmation, or kept the script's last run from giving up its seat.
    """
    for read in (each for each in history.events if each.what == "script got"):
        handled = (each for each in history.events if each[1:4] == (read.who, "got", read.message))
        handled_s = next((each.at_s for each in handled), read.at_s)
        faults = (each for each in history.faults if each.began_s < read.at_s and handled_s - _SEAT_S < each.ended_s)
        if handled_s + NEWS_S < read.detail and all(each.step.kind in _ORDINARY for each in faults):
            yield "stale value: script", f"{read}, which its service had at {handled_s:.1f} s", read.message
