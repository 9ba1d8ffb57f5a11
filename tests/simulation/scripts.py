"""Scripts that take the next value and end by themselves, beside the services of their topic.

A step ``script`` names a service, and runs one process with that service's filter on its node. Its ``amount`` says how
the script ends. The contract holds for the services as ever, and a script gets no stale value.
"""

import trio

from dep2p import Dep2pError, Lagged
from dep2p.testing.virtual_time import on_machine
from tests.simulation.days import slower_program
from tests.simulation.history import message_in
from tests.simulation.paths import NEWS_S
from tests.simulation.restarts import RETURN_S

BY_ITSELF, WITHOUT_SEAT, KILLED = range(3)
_WAIT_S = 5
_ORDINARY = ("script", "deploy", "stuck")


def scripts(draft):
    """A script takes the next value every 20 s, on a node whose slower service is deployed meanwhile.

    One that is killed runs every 70 s, since it would otherwise count as a service that has died early.
    """
    rng = draft.rng
    quick, slow = slower_program(draft)
    senders = (each for each in draft.plan.senders if each.channel == quick.channel and each.kind != "mqtt0")
    sender, from_s, ending = next(senders), draft.moment_s(), rng.randrange(3)
    runs_s = [0, 70] if ending == KILLED else [0, 20, 40, 60]
    draft.send(sender, *(from_s + each for each in range(0, runs_s[-1] + 10, 3)), count=1)
    draft.step(from_s + rng.uniform(15, 45), "deploy", slow, 8)
    for run_s in runs_s:
        draft.step(from_s + run_s, "script", quick, amount=ending)


async def run_script(world, history, step):
    service = history.plan.actors[step.actor]
    topic, began_s = service.only_topic or f"data.{service.channel}.*", trio.current_time()
    try:
        with on_machine(step.machine), trio.move_on_after(_WAIT_S) as life:
            async with (
                world.client(step.machine, life if step.amount == KILLED else None, "script.py") as client,
                client.subscribe(topic, keep_seat=False if step.amount == WITHOUT_SEAT else None) as items,
            ):
                async for item in items:
                    if not isinstance(item, Lagged):
                        history.note(service.name, "script got", message_in(bytes(item.body)), began_s)
                        if step.amount != KILLED:
                            break
    except* Dep2pError:
        history.note(service.name, "script failed")


def stale_values(history):
    """Yield what a script has got from before its start, unless that was a backlog or a killed run's minute.

    A backlog is what the service has yet to handle. A fault may have delayed the message, lost the service's
    confirmation, or kept the script's last run from giving up its seat.
    """
    killed = [each for each in history.faults if (each.step.kind, each.step.amount) == ("script", KILLED)]
    for read in (each for each in history.events if each.what == "script got"):
        began_s = read.detail
        if any(each.began_s < began_s < each.ended_s + RETURN_S + 1 for each in killed):
            continue
        handled = (each for each in history.events if each[1:4] == (read.who, "got", read.message))
        handled_s = next((each.at_s for each in handled), read.at_s)
        reads = (each for each in history.events if (each.what, each.message) == ("script got", read.message))
        known_s = min([handled_s, *(each.at_s for each in reads if each.detail < began_s and each.who == read.who)])
        faults = (each for each in history.faults if each.began_s < read.at_s and known_s - RETURN_S < each.ended_s)
        if known_s + NEWS_S < began_s and all(each.step.kind in _ORDINARY for each in faults):
            yield "stale value: script", f"{read}, which its node had at {known_s:.1f} s", read.message
