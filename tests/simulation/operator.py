"""Sets up the realm of a plan, plays its steps, and inspects the machines after healing, all through `Client`."""

import contextlib
import math
from collections import Counter

import trio

from dep2p import Dep2pError, TopicMessage
from dep2p.control.losses import DataLosses
from tests.simulation.contract import is_settled
from tests.simulation.costs import IDLE_STORE_BYTES, METERED_BYTES
from tests.simulation.faults import Faults
from tests.simulation.fleet import Fleet
from tests.simulation.history import message_in
from tests.simulation.loss_reports import OVERFLOW, Report, cause_in
from tests.simulation.paths import HEALING_S, NEWS_S
from tests.simulation.programs import REALM

RECENT_MINUTES = 3
"""For how long `check` shows the rise of a counter in virtual time. Ten idle minutes would double the cost of a run."""
_CHECK_INTERVAL_S = 13.0
_SET_UP_S = 180.0
_TRANSFER_MAX_S = 900.0


class Operator:
    def __init__(self, world, history):
        self._world, self._history, self._plan = world, history, history.plan
        history.folder = world.root
        self._fleet = Fleet(world, history)
        self._client, self._export, self._users = self._fleet.client, self._fleet.export, self._fleet.users
        self._machine_of, self._members = self._fleet.peers.machine_of, self._plan.members

    async def run(self):
        async with trio.open_nursery() as nursery:
            self._fleet.nursery = nursery
            try:
                with trio.fail_after(_SET_UP_S):
                    await self._found_realm()
                    await self._create_queues()
                    await self._start_users()
            except (Dep2pError, trio.TooSlowError) as error:
                self._history.note("operator", "failed", detail=f"the set-up: {error!r}")
            else:
                if "calm-day" in self._plan.options:
                    nursery.start_soon(self._keep_checking)
                await self._play()
                await self._inspect()
            self._history.note("operator", "ended")
            for user in self._users.values():
                user.crash(math.inf)
            nursery.cancel_scope.cancel()

    async def _found_realm(self):
        fleet = self._fleet
        for number in range(self._plan.machines):
            if number in self._plan.targets_of("install") | self._plan.transient_machines:
                fleet.invites[number] = await fleet.invite(number)
                continue
            await fleet.install(number)
            async with self._client(number) as client:
                await client.join_realm(*await fleet.invite(number))
                while number and not any(each.state == "up" for each in await client.members()):  # noqa: ASYNC110
                    await trio.sleep(0.5)
        await trio.sleep(self._world.settling_s / 2)

    async def _create_queues(self):
        hosts = {each.channel: each.peer for each in self._plan.actors.values() if each.channel.startswith("queue")}
        for name, number in hosts.items():
            async with self._client(number) as client:
                await client.queues.of(REALM).create(name, {"order": "strict", "max_attempts": 100})
                await client.queues.of(REALM).create_channel(name, "workers", exclusive=True)
        for reader in self._plan.readers:
            if reader.kind == "capture" and reader.name not in self._plan.targets_of("add-capture"):
                async with self._client(reader.machine) as client:
                    await self._fleet.create_capture(client, reader.machine, reader)

    async def _start_users(self):
        for actor in self._plan.actors.values():
            if actor.kind == "capture":
                continue
            user = await self._fleet.add_user(actor)
            if {actor.name, actor.machine} & self._plan.targets_of("late", "install"):
                continue
            user.may_start.set()
            if not actor.kind.endswith("spy"):
                await user.is_ready.wait()
        await trio.sleep(self._world.settling_s)

    async def _play(self):
        faults, before_s = Faults(self._world, self._history, self._fleet), 0.0
        self._history.note("operator", "began")
        async with trio.open_nursery() as nursery:
            for step in self._plan.steps:
                await trio.sleep(step.at_s - before_s)
                before_s = step.at_s
                if step.kind == "send":
                    self._users[step.actor].send(step.count, step.amount)
                else:
                    nursery.start_soon(faults.cause, step)

    async def _keep_checking(self):
        while True:
            await trio.sleep(_CHECK_INTERVAL_S)
            await self._on_members(self._check, "routine check")

    async def _inspect(self):
        history = self._history
        history.note("operator", "all healed")
        for number in sorted(self._plan.targets_of("removal")):
            async with self._client(number) as client:
                await self._export(client, number)
        await self._settle()
        history.note("operator", "deadline")
        for sender in self._plan.senders:  # each must work again, and a later message brings the gaps
            if not sender.is_retained and sender.machine in self._members:
                self._users[sender.name].send(1, 0)
        await self._settle()
        for sender in self._plan.senders:
            if sender.is_metered:
                await self._meter(sender)
        if self._world.is_virtual:
            await self._on_members(self._weigh)
        await self._on_members(self._read_last_values)
        await self._on_members(self._check, "check")
        kinds = {kind for each in history.events if each.what == "check" for kind, _ in each.detail}
        await self._on_members(self._read_outbox)
        is_waiting = any(each.what == "waiting" for each in history.events)
        if kinds or is_waiting or not is_settled(history):
            if self._world.is_virtual:
                await trio.sleep((RECENT_MINUTES + 2) * 60)
                await self._on_members(self._export)
            await self._on_members(self._read_losses)
            await self._on_members(self._accept_losses)
            if self._world.is_virtual:
                await trio.sleep(3)
                await self._on_members(self._check, "last check")
        for name, user in self._users.items():
            if user.is_busy:
                history.note(name, "unfinished", detail=user.unfinished)

    async def _settle(self):
        """Wait until all agree, for a minute and then for as long as messages keep arriving."""
        began_s, pause_s = trio.current_time(), self._world.settling_s / 4
        while True:
            seen = len(self._history.events)
            await trio.sleep(pause_s)
            await self._on_members(self._export)
            await self._on_members(self._look)
            is_busy = any(each.is_busy for each in self._users.values())
            if not is_busy and self._are_subscribers_back() and is_settled(self._history):
                return
            is_flowing = any(each.what in ("got", "accepted") for each in self._history.events[seen:])
            if trio.current_time() - began_s > (_TRANSFER_MAX_S if is_flowing else HEALING_S):
                return
            pause_s = min(2 * pause_s, self._world.settling_s)

    def _are_subscribers_back(self):
        """Whether each has subscribed again after its pause between tries, and publishers have had time to learn it."""
        changes = (each for each in self._history.events if each.what in ("subscribed", "resumed", "interrupted"))
        last, known_s = {each.who: each for each in changes}, trio.current_time() - NEWS_S
        back = {name for name, each in last.items() if each.what != "interrupted" and each.at_s <= known_s}
        readers = [*self._plan.lasting_readers, *(each for each in self._plan.readers if each.kind == "transient")]
        return all(each.name in back for each in readers if each.channel.startswith("topic"))

    async def _on_members(self, action, *arguments):
        for number in self._members:
            try:
                async with self._client(number) as client:
                    await action(client, number, *arguments)
            except Dep2pError as error:
                self._history.note(number, "failed", detail=f"{action.__name__.strip('_')}: {error!r}")

    async def _meter(self, sender):
        """Make a topic busy, and note the traffic that one more message causes."""
        network, user = self._world.network, self._users[sender.name]
        for _ in range(9):
            user.send(1, 0)
            await trio.sleep(2)
        network.sent_bytes.clear()
        network.received_bytes.clear()
        user.send(1, METERED_BYTES)
        await trio.sleep(NEWS_S)
        traffic = {each: (network.sent_bytes[each], network.received_bytes[each]) for each in self._members}
        self._history.note(sender.name, "traffic", detail=traffic)
        await self._settle()

    async def _weigh(self, client, number):
        """Note the size of a large data directory, a minute after its outbox was found empty."""
        if self._world.disks.store_bytes(number) > IDLE_STORE_BYTES:
            outbox = await client.outbox.listing()
            if not outbox.items and not outbox.lost:
                await trio.sleep(HEALING_S)
                self._history.note(number, "stored", detail=round(self._world.disks.store_bytes(number), -6))

    async def _read_last_values(self, client, number):
        for reader in self._fleet.captures_on(number):
            values = []
            async with client.subscribe(f"data.{reader.channel}.*", last=True) as items:
                with trio.move_on_after(3):
                    async for item in items:
                        values += [message_in(item.body)] if isinstance(item, TopicMessage) else []
            self._history.note(reader.name, "last values", detail=dict(sorted(values)))

    async def _look(self, client, number):
        states = {each.peer: each.state for each in await client.members()}
        unknown = "up" if self._plan.is_leaf(number) else "unknown"  # a leaf learns only the members that it needs
        others = (each for each in self._members if each != number)
        absent = [each for each in others if states.get(self._fleet.peers[each], unknown) != "up"]
        self._history.note(number, "absent", detail=absent)
        if any(each.is_retained for each in self._plan.senders):
            values = None
            with contextlib.suppress(Dep2pError), trio.move_on_after(5):
                values = {each.topic.split(".")[1]: message_in(each.body) for each in await client.retained("data.>")}
            self._history.note(number, "values", detail=values)

    async def _check(self, client, number, what):
        findings = (await client.admin.monitor()).attention
        self._history.note(number, what, detail=[(each.kind, each.text) for each in findings])

    async def _read_outbox(self, client, number):
        """What still waits although all have their messages may end as a loss."""
        if items := (await client.outbox.listing()).items:
            self._history.note(number, "waiting", detail=len(items))

    async def _read_losses(self, client, number):
        """Follow the findings of `check` to their details."""
        kinds, reports = {each.kind for each in (await client.admin.monitor()).attention}, Counter()
        listing = await client.outbox.listing(failed=True)
        # `check` does not point to a short command that has only expired.
        brief = {each.address for each in self._plan.senders if each.has_short_ttl}
        failed = [
            each
            for each in listing.items
            if "failed" in kinds or (each.state == "expired" and (each.topic or each.name).partition("-")[0] in brief)
        ]
        for each in failed:
            cause = cause_in(each.state, each.last_error)
            address = (each.topic or each.name).partition("-")[0]
            reports[Report(cause, self._machine_of[each.peer], address)] += 1
        if len(failed) >= self._plan.listed_losses_max:
            reports[OVERFLOW] = 1
            reports[Report("they are kept for a replay, and only counted")] = listing.lost - len(failed)
        for loss in (await client.status()).losses if kinds & {"data_loss", "drops"} else ():
            reports[Report(cause_in("failed", loss.cause))] += loss.count or 0
            if "had no room to keep them" in loss.cause:  # the list may have shrunk since
                reports[OVERFLOW] = 1
        self._history.note(number, "losses", detail=dict(reports))

    async def _accept_losses(self, client, _number):
        for each in filter(self._is_awaited_in_vain, self._plan.readers):  # as docs/howto/realms.md advises
            await client.outbox.drop(peer=self._fleet.peers[each.machine])
        for peer, number in self._machine_of.items():  # what was on its way when a run ended waits for its `ttl_s`
            if number in self._plan.transient_machines and peer != self._fleet.peers[number]:
                await client.outbox.drop(peer=peer)
        await client.outbox.forget_lost()
        await client._transport.ask("DELETE", "/v1/losses", DataLosses)  # `dep2p losses --acknowledge`

    def _is_awaited_in_vain(self, reader):
        """Whether it is a retired capture or worker without a successor, or was forgotten and is still sent to."""
        if reader.machine in self._members or reader.kind == "transient":
            return False
        rivals = (each for each in self._plan.lasting_readers if each.competes_with(reader))
        if reader.kind in ("shared", "group") and not any(rivals):
            return True
        if reader.kind == "capture":
            return all((each.kind, each.channel) != ("capture", reader.channel) for each in self._plan.lasting_readers)
        is_sent_to = reader.is_mqtt or bool(self._plan.targets_of("replay"))
        return is_sent_to and "governed" not in self._plan.options
