"""Three capturing members and five authors, with outages beyond every TTL, partitions, restores and wrong clocks.

One author is replaced at the end. Within a minute of healing, all copies must be equal and give the same last values.
Each durable subscriber must have every message that a copy kept, in its author's order unless a gap was reported. It
may get a message again only after its daemon was killed.
"""

import contextlib
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import trio

from bench.history.fleet import FaultRun, FleetDriver, Message, keep_running, message_in, start_with_key
from dep2p import DeliveryFailedError, Identity, InviteTerms, MemberTerms, Realm, TopicMessage
from dep2p.base.seams import time
from dep2p.gossipsub.patterns import matches

COPIES_NODES: Final = 9
_CAPTURING: Final = range(3)
_AUTHORS: Final = range(3, 8)
_REPLACED, _REPLACEMENT = 7, 8
_DURABLES: Final = {"archive": (3, "fleet.>"), "alarms": (4, "fleet.*.0"), "valve": (1, "fleet.all.2")}
"""The node and the topic or pattern of each."""
_TTL_S: Final = 5.0
_HEALING_S: Final = 60.0
_PATIENCE_S: Final = 120.0
_QUIET_S: Final = 3.0


class CopiesDriver(FleetDriver, Protocol):
    """Runs the nodes."""

    def set_clock(self, node: int, offset_s: float) -> None: ...
    async def back_up(self, node: int, folder: Path) -> bool: ...
    async def restore(self, node: int, folder: Path) -> None: ...


def _topic(message: Message) -> str:
    kind = message[1] % 3
    return f"fleet.{'all' if kind == 2 else message[0]}.{kind}"


class Copies(FaultRun):
    """One run."""

    def __init__(self, driver: CopiesDriver, seed: int, *, interval_s: float = 4.0) -> None:
        super().__init__(seed, interval_s)
        self._driver = driver
        self._retained: dict[str, list[bytes]] = {}
        """For each author's own topic: its last confirmed value, and those that it has tried since."""
        self._peers: list[str] = []
        self._holders: dict[Message, set[str]] = {}
        """The members that have acknowledged each message, and were not restored since."""
        self._handled: dict[str, set[Message]] = {name: set() for name in _DURABLES}

    async def run(self, seconds: float) -> None:
        """Cause faults for so long, and check the outcome. Raises WorkerError if a node does not start."""
        await self._set_up()
        self._until_s = time.monotonic() + seconds
        async with self._subscribed(_DURABLES, self._subscribe):
            async with trio.open_nursery() as faults:
                for node in _AUTHORS:
                    faults.start_soon(keep_running, partial(self._publish, node), self._until_s, self.counts)
                    faults.start_soon(keep_running, partial(self._retain, node), self._until_s, self.counts)
                for fault in (self._stop_copies, self._restart_authors, self._partition):
                    faults.start_soon(fault)
            healed_s = time.monotonic()
            kept = await self._equal_copies(healed_s + _HEALING_S)
            self.counts["healing_s"] = round(time.monotonic() - healed_s)
            await self._check_retained(healed_s + _HEALING_S)
            await self._check_subscribers(kept)
        await self._check_after_replacement(kept)

    async def _start(self, node: int) -> None:
        await start_with_key(self._driver, node, self._rng)

    async def _join(self, node: int, terms: InviteTerms) -> None:
        await self._start(node)
        async with self._driver.client(0) as admin, self._driver.client(node) as client:
            invite = await admin.governance().invite(terms)
            await client.join_realm(Realm.from_invite(invite).realm, addrs=await admin.listen_addrs())
            with trio.fail_after(_PATIENCE_S):
                while not any(each.state == "up" for each in await client.members()):  # noqa: ASYNC110
                    await trio.sleep(0.25)

    async def _set_up(self) -> None:
        driver = self._driver
        driver.set_clock(2, self._rng.choice([-200, 0, 200]))
        await self._start(0)
        async with driver.client(0) as admin:
            await admin.join_realm(Realm.governed("fleet", admin=await admin.peer_id(), authority=Identity.generate()))
        for node in range(1, _REPLACEMENT):
            await self._join(node, InviteTerms(member=MemberTerms(name=f"node-{node}")))
        for node in _CAPTURING:
            async with driver.client(node) as client:
                await client.queues.of("fleet").create("history", {"capture": "fleet.>"})
                self._peers.append(await client.peer_id())
        await trio.sleep(10)  # until every member has saved what it knows of the others

    # Programs

    async def _publish(self, node: int) -> None:
        async with self._driver.client(node) as client:
            while await self._pause(0, 2 * self._interval_s):
                self._tried[node] += 1
                message = (node, self._tried[node])
                sent = await client.publish_reliably(_topic(message), b"%d %d" % message, wait_for="any", ttl_s=_TTL_S)
                with contextlib.suppress(DeliveryFailedError), trio.move_on_after(_TTL_S):
                    await sent.wait()
                    self._holders[message] = set(sent.acknowledged_by)

    async def _retain(self, node: int) -> None:
        async with self._driver.client(node) as client:
            while await self._pause(0, 4 * self._interval_s):
                self.counts["retained"] += 1
                body, topic = b"%d" % self.counts["retained"] if self._rng.random() < 0.7 else b"", f"state.{node}"
                self._retained.setdefault(topic, [b""]).append(body)
                await client.publish(topic, body, retain=True)
                self._retained[topic] = [body]
                await client.publish("state.all", body, retain=True)

    async def _subscribe(self, name: str) -> None:
        (node, topic), handled = _DURABLES[name], self._handled[name]

        def handle(message: Message) -> None:
            if message not in handled and any(each[0] == message[0] and each > message for each in handled):
                self.counts["late"] += 1
                if not self.counts[f"gaps_{name}"]:
                    self.violations.append(f"{name} got {message} out of order, and no gap")
            handled.add(message)

        async with self._driver.client(node) as client:
            await self._read_durably(client, topic, name, handle)

    # Faults

    async def _pause(self, least_s: float, most_s: float) -> bool:
        """Sleep, and return whether the time of faults goes on."""
        pause_s, left_s = self._rng.uniform(least_s, most_s), self._until_s - time.monotonic()
        await trio.sleep(max(0.001, min(pause_s, left_s)))
        return pause_s < left_s

    async def _stop_copies(self) -> None:
        driver, rng = self._driver, self._rng
        while await self._pause(1, 6):
            nodes, backup = rng.sample(_CAPTURING, rng.randint(1, 2)), driver.root / f"backup-{self.counts['outages']}"
            if is_restored := rng.random() < 0.4 and await driver.back_up(nodes[0], backup):
                await self._pause(3, 10)
            for node in nodes:
                await driver.stop_node(node, kill=True)
            await trio.sleep(rng.uniform(_TTL_S + 1, 20))
            if is_restored:
                await driver.restore(nodes[0], backup)
                for holders in self._holders.values():
                    holders.discard(self._peers[nodes[0]])
            self.counts.update(outages=len(nodes), restores=is_restored)
            for node in nodes:
                await self._start(node)

    async def _restart_authors(self) -> None:
        while await self._pause(10, 30):
            node = self._rng.choice(_AUTHORS[1:])
            await self._driver.stop_node(node, kill=True)
            self._driver.set_clock(node, self._rng.choice([-3_600, -200, 200, 3_600]))
            await self._start(node)
            self.counts["wrong_clocks"] += 1

    async def _partition(self) -> None:
        while await self._pause(3, 20):
            nodes, count = self._rng.sample(range(_REPLACEMENT), _REPLACEMENT), self._rng.randint(1, 4)
            self._driver.partition(nodes[:count], nodes[count:])
            self.counts["partitions"] += 1
            await self._pause(_TTL_S + 1, 45)
            self._driver.heal()

    # The verdict

    async def _stored(self, node: int) -> list[Message]:
        async with self._driver.client(node) as client, client.queues.of("fleet").export("history") as messages:
            return sorted([message_in(each.body) async for each in messages])

    async def _equal_copies(self, deadline_s: float) -> set[Message]:
        """Wait until the copies are equal, and return all that they have."""
        await trio.sleep(_TTL_S)
        while True:
            copies = [await self._stored(node) for node in _CAPTURING]
            kept = {each for copy in copies for each in copy}
            if all(copy == sorted(kept) for copy in copies):
                break
            if time.monotonic() + _QUIET_S > deadline_s:
                self.violations.append(f"the copies have {list(map(len, copies))} of {len(kept)} messages")
                break
            await trio.sleep(_QUIET_S)
        if lost := [each for each, holders in self._holders.items() if holders and each not in kept]:
            self.violations.append(f"no copy has the acknowledged messages {lost[:8]}")
        self.counts.update(acknowledged=len(self._holders), kept=len(kept))
        return kept

    async def _values(self, node: int) -> dict[str, bytes]:
        async with self._driver.client(node) as client:
            return {each.topic: each.body for each in await client.retained("state.>")}

    async def _check_retained(self, deadline_s: float) -> None:
        """All members must agree on the confirmed values, and no wrong clock may have pinned one."""
        while True:
            copies = [await self._values(node) for node in range(_REPLACEMENT)]
            lost = [topic for topic, bodies in self._retained.items() if copies[0].get(topic, b"") not in bodies]
            if not lost and all(each == copies[0] for each in copies):
                break
            if time.monotonic() + _QUIET_S > deadline_s:
                self.violations.append(f"the retained values differ, or {lost} are outdated: {copies}")
                return
            await trio.sleep(_QUIET_S)
        async with self._driver.client(_AUTHORS[-1]) as client:
            await client.publish("state.all", b"final", retain=True)
            if [each.body for each in await client.retained("state.all")] != [b"final"]:
                self.violations.append("a retained value was not replaced by a later one")

    async def _check_subscribers(self, kept: set[Message]) -> None:
        deadline_s = time.monotonic() + _PATIENCE_S
        for name, (_, topic) in _DURABLES.items():
            wanted = {each for each in kept if matches(topic, _topic(each))}
            while (missing := wanted - self._handled[name]) and time.monotonic() < deadline_s:  # noqa: ASYNC110
                await trio.sleep(1)
            if missing:
                self.violations.append(f"{name} lacks {len(missing)} messages: {sorted(missing)[:8]}")

    async def _read(self, node: int, count: int, *, last: bool) -> list[Message]:
        found: list[Message] = []
        async with self._driver.client(node) as client:
            opening = client.subscribe("fleet.>", last=True) if last else client.subscribe("fleet.>", durable="new")
            async with opening as items:
                with trio.move_on_after(_PATIENCE_S):
                    while len(found) < count:
                        if isinstance(item := await anext(items), TopicMessage):
                            found.append(message_in(item.body))
        return found

    async def _check_after_replacement(self, kept: set[Message]) -> None:
        driver = self._driver
        await driver.stop_node(_REPLACED, kill=True)
        for node in _AUTHORS[:-1]:  # an admin signs nothing while many members' clocks contradict its own
            await driver.stop_node(node, kill=False)
        await self._join(_REPLACEMENT, InviteTerms(replaces=f"node-{_REPLACED}"))
        await trio.sleep(_QUIET_S)
        kept = kept | set(await self._stored(0))
        history = await self._read(_REPLACEMENT, len(kept), last=False)
        if sorted(history, key=lambda each: each[0]) != sorted(kept):
            self.violations.append(f"a new subscriber got {len(history)} of {len(kept)} messages, or not in order")
        driver.partition([0], [1], range(2, COPIES_NODES))  # so that each reads its own copy
        values = [set(await self._read(node, len(set(map(_topic, kept))), last=True)) for node in _CAPTURING]
        if differing := (values[0] ^ values[1]) | (values[0] ^ values[2]):
            self.violations.append(f"the members give different last values: {sorted(differing)[:8]}")
