"""Services of one machine crash, stop, move to new directories and change their names, beside namesakes and a logger.

The rules, for each reliable message with a good receipt that was published after a service first subscribed:

1. After a run of a minute, a deploy of up to five minutes that keeps the script's name misses none.
2. A service that has missed one gets a gap afterwards, or its node lists a loss. That excludes a loop which has
   ended itself in its first minute, unless it keeps its name, and other programs of its node get the message.
3. One on which a handler has failed is in the list of failed messages of one of the two nodes.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import trio

from dep2p import Dep2pError, Lagged, OutcomeCode
from dep2p.base.restart_times import DEPLOY_S, REST_S, RETURN_S
from tests.node.delivery.daemons import Readers, process, run_at_a_site

_EVERY_S = 13


class ServiceRun(NamedTuple):
    script: str
    directory: str
    seconds: float
    pause_s: float
    """The time before it."""
    is_killed: bool = False


class DeployPlan(NamedTuple):
    services: list[list[ServiceRun]]
    """The last run of each goes on until the end."""
    has_logger: bool
    """Otherwise only a program of the publisher's own node reads all the time."""
    handler_s: float | None
    """How long a handler takes that fails on every third message; None without one."""


def deploy_plan_of(seed):
    rng, services = Random(seed), []
    for number in range(rng.randint(1, 3)):
        runs = [ServiceRun(rng.choice(["main.py", f"app{number}.py"]), f"{number}/0", rng.choice([20, 70, 150]), 0)]
        for at in range(1, rng.randint(2, 4)):
            before = runs[-1]
            changes = [{}, {"directory": f"{number}/{at}"}, {"script": f"app{number}_v{at}.py"}]
            seconds, pause_s = rng.choice([20, 70, 150]), rng.choice([5, 40, 90, 280, 400])
            runs.append(before._replace(seconds=seconds, pause_s=pause_s, **rng.choice(changes)))
        services.append([each._replace(is_killed=rng.random() < 0.5) for each in runs])
    return DeployPlan(services, rng.random() < 0.7, rng.choice([None, 0, 2]))


@dataclass
class _Seen:
    messages: set[int] = field(default_factory=set)
    gaps_s: list[float] = field(default_factory=list)
    runs_s: list[tuple[float, float]] = field(default_factory=list)


async def _serve(home, runs, seen, end_s, starting):
    async def read(client, task_status):
        with suppress(Dep2pError):  # of a killed run
            async with client.subscribe("news") as news:
                task_status.started(home.newest_link)
                async for each in news:
                    if isinstance(each, Lagged):
                        seen.gaps_s.append(trio.current_time())
                    else:
                        seen.messages.add(int(each.body))

    for run in runs:
        await trio.sleep(run.pause_s)
        began_s = trio.current_time()
        async with process(home, run.script, run.directory) as client, trio.open_nursery() as nursery:
            async with starting:  # so that the newest link is its own
                pipe = await nursery.start(read, client)
            await trio.sleep_until(end_s if run is runs[-1] else began_s + run.seconds)
            if run.is_killed:
                pipe.close()
            nursery.cancel_scope.cancel()
        seen.runs_s.append((began_s, trio.current_time()))


def _breaches_of(runs, seen, published, losses_s, has_logger):
    for number, at_s in published.items():
        if number in seen.messages or at_s < seen.runs_s[0][0] + 1:
            continue
        later = next((at for at, (began_s, _) in enumerate(seen.runs_s) if began_s + 1 > at_s), None)
        if later is None:
            yield f"{runs[-1]} has missed message {number} while it ran"
            continue
        before, after = runs[later - 1], runs[later]
        if before.seconds > RETURN_S and after.pause_s < DEPLOY_S and before.script == after.script:
            yield f"{after} has missed message {number} of its deploy"
        elif before.seconds < RETURN_S and not before.is_killed and (before.script != after.script or not has_logger):
            continue
        elif not any(each > at_s for each in (*seen.gaps_s, *losses_s)):
            yield f"{after} has missed message {number} after {before}, and nobody is told"


def simulate_deploys(plan, folder):
    """Return the breaches of the rules."""
    published, failed, starting = {}, set(), trio.Lock()

    async def fail_some(message):
        await trio.sleep(plan.handler_s)
        if int(message.body) % 3 == 0:
            failed.add(int(message.body))
            raise OSError("the database is down")

    async def publish(author, number):
        at_s = trio.current_time()
        with suppress(Dep2pError):
            await (await author.publish_reliably("news", number)).wait()
            published[number] = at_s

    async def story(site):
        home, peer = await site.pair()
        length_s = max(sum(run.pause_s + run.seconds for run in runs) for runs in plan.services)
        end_s, seen = trio.current_time() + length_s + DEPLOY_S + REST_S, [_Seen() for _ in plan.services]
        async with peer.client() as author, process(home, "logger.py") as other, Readers() as readers:
            await readers.start((other if plan.has_logger else author).subscribe("news"))
            if plan.has_logger and plan.handler_s is not None:
                other.on_message("news")(fail_some)
            async with trio.open_nursery() as nursery:
                for runs, its in zip(plan.services, seen, strict=True):
                    nursery.start_soon(_serve, home, runs, its, end_s, starting)
                for number in range(int(length_s // _EVERY_S)):
                    await trio.sleep(_EVERY_S)
                    nursery.start_soon(publish, author, number)
            lists = [(await each.outbox.listing(failed=True)).items for each in (author, other)]
            listed = sum(item.code == OutcomeCode.HANDLER_FAILED for items in lists for item in items)
        losses_s = [end_s] * bool(home.control.node.losses.unacknowledged)
        found = [
            each
            for runs, its in zip(plan.services, seen, strict=True)
            for each in _breaches_of(runs, its, published, losses_s, plan.has_logger)
        ]
        return found + [f"a handler failed on {len(failed)} messages, and {listed} are listed"] * (listed < len(failed))

    return run_at_a_site(story, folder)
