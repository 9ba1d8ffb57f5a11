"""One program fails on messages, dies on them or takes long, and the rules are:

1. Every good message is handled within `bound_s` of the last trouble. With ``order_by``, one that follows a bad message
   of its key waits for the deploy that mends the handler, and never runs before that message.
2. With ``order_by``, each key's newest value is handled last. So is each topic's without it, if no message is bad and
   the handler runs alone.
3. A handler that still runs is not called again for the same message.
4. In an outage nothing is given up. A deadly message fails at its sender.
5. After the deploy nothing is left, and `dep2p check` is green.
"""

from collections import defaultdict

import trio

from tests.simulation.failures.plan import DURABLE, SLOW_S
from tests.simulation.failures.programs import Service, capture, texts
from tests.simulation.scripted import play

_DEADLY_S = 720.0
"""A deadly message costs five minutes of crashes. An outage or another deadly one can use up a trial."""


def simulate_failures(plan):
    """Play a plan in virtual time, and return its breaches."""
    playing = FailurePlay(plan)
    play(playing.run, machines=3)
    return playing.breaches


class FailurePlay:
    def __init__(self, plan):
        self.plan, self.breaches, self.handled = plan, [], []
        self._options = DURABLE.get(plan.reader)
        self._is_mended = False
        self._running = set()

    def bound_s(self):
        """The last messages of a run of bad ones wait longest: each of them is tried, at up to a second apart."""
        plan = self.plan
        return (
            180
            + len(plan.slow) * SLOW_S
            + (len(plan.bad) if self._options is not None else (len(plan.bad) + 1) * _DEADLY_S)
        )

    def topic_of(self, number):
        return f"shop.s{number % self.plan.topics}"

    def key_of(self, number):
        return self.topic_of(number) if self.plan.reader != "by-sender" else "the sender"

    async def _handle(self, number, die):
        plan, (start_s, end_s) = self.plan, self.plan.outage
        if number in self._running:
            self.breaches.append(f"{number} was called while it ran")
        self._running.add(number)
        try:
            await trio.sleep(SLOW_S if number in plan.slow else 0.01)
            if start_s <= trio.current_time() - self._began_s < end_s or (number in plan.bad and not self._is_mended):
                await die() if self._options is None else _fail()
            self.handled.append(number)
        finally:
            self._running.discard(number)

    async def _program(self, client, die):
        async def handle(number: int) -> None:
            await self._handle(number, die)

        async def mended(number: int | str) -> None:
            if isinstance(number, int):
                await handle(number)

        if self._options is not None:
            client.on_message("shop.>", durable="d", **self._options)(mended if self._is_mended else handle)
        elif self.plan.reader == "send":
            client.on_notify("orders")(handle)
        else:
            client.on_message("shop.>", group="workers" if self.plan.reader == "group" else None)(handle)

    async def _kill(self, stage, service):
        for at_s, what in self.plan.kills:
            await trio.sleep_until(self._began_s + at_s)
            if what == "program":
                service.kill()
            else:
                await stage.world.stop_node(machine := {"daemon": 1, "capture": 2}[what], kill=True)
                await stage.start(machine)

    async def _send(self, stage):
        async with stage.program(0, "shop") as shop:
            for number in range(self.plan.messages):
                body = b'"n/a"' if number in self.plan.invalid else b"%d" % number
                if self.plan.reader == "send":
                    await shop.send(stage.peers[1], "orders", body, reliable=True)
                else:
                    await shop.publish_reliably(self.topic_of(number), body)
                await trio.sleep(self.plan.pause_s)

    async def run(self, stage):
        plan = self.plan
        if self._options is not None:
            await capture(stage, 2)
        service = Service(stage, 1, self._program)
        await trio.sleep(70)
        self._began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._kill, stage, service)
            nursery.start_soon(self._send, stage)
            await trio.sleep(plan.outage[1])
        good = set(range(plan.messages)) - plan.bad - plan.invalid
        due = good - self._held()
        await self._until_handled(due, self.bound_s())
        await trio.sleep(120)  # a message is set aside after a minute
        if early := set(self.handled) & self._held():
            self.breaches.append(f"{sorted(early)[:5]} ran before a failed message of their key")
        if self._options is None:
            await self._check_failed(stage)
        else:
            self._is_mended = True
            service.kill()
            await self._until_handled(good | plan.bad, 180)
            await trio.sleep(60)
            self.breaches += [each for machine in range(3) for each in await texts(stage, machine) if "durable" in each]
        self._check_order()

    def _held(self):
        if "order_by" not in (self._options or {}):
            return set()
        first_bad = {self.key_of(each): each for each in sorted(self.plan.bad, reverse=True)}
        return {each for each in range(self.plan.messages) if each > first_bad.get(self.key_of(each), each)}

    async def _until_handled(self, numbers, bound_s):
        with trio.move_on_after(bound_s):
            while not numbers.issubset(self.handled):  # noqa: ASYNC110
                await trio.sleep(5)
            return
        self.breaches.append(f"{sorted(numbers.difference(self.handled))[:5]} were not handled within {bound_s:.0f} s")

    async def _check_failed(self, stage):
        await trio.sleep(60)
        async with stage.program(0, "operator") as client:
            failed, pending = [len((await client.outbox.listing(failed=each)).items) for each in (True, False)]
        # A deadly message stays pending if no later one is left that could succeed.
        if failed + pending > len(self.plan.bad) or (
            self.plan.reader == "send" and failed + pending < len(self.plan.bad)
        ):
            self.breaches.append(
                f"{failed} messages have failed and {pending} wait, of {len(self.plan.bad)} deadly ones"
            )

    def _check_order(self):
        plan = self.plan
        is_alone = plan.reader in ("durable", "send", "seat") and not plan.bad
        if not (is_alone or "order_by" in (self._options or {})):
            return
        by_key = defaultdict(list)
        for number in self.handled:
            by_key[self.key_of(number)].append(number)
        self.breaches += [f"{key} ends with {each[-3:]}" for key, each in by_key.items() if each[-1] != max(each)]


def _fail():
    raise ConnectionError("no database")
