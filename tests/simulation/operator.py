"""Sets up the realm of a plan, plays its steps, and inspects the machines after healing, all through `Client`."""

import contextlib
import json
from collections import Counter
from random import Random

import trio

from dep2p import Dep2pError, Identity, InviteTerms, MemberTerms, Realm, TopicMessage
from dep2p.api.control.losses import DataLosses
from dep2p.base.limits import Limits
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role
from dep2p.testing.virtual_time import on_machine
from tests.simulation.contract import is_settled
from tests.simulation.devices import MqttReader, MqttSender
from tests.simulation.faults import Faults
from tests.simulation.history import message_in
from tests.simulation.loss_reports import OVERFLOW, Report, cause_in
from tests.simulation.paths import HEALING_S, NEWS_S
from tests.simulation.plan import DAY_S, SMALL_BACKLOG_BYTES, SMALL_OUTBOX_ITEMS
from tests.simulation.programs import REALM, ReadingProgram, SendingProgram

RECENT_MINUTES = 3
"""For how long `check` shows the rise of a counter in virtual time. Ten idle minutes would double the cost of a run."""
_SET_UP_S = 180.0
_TRANSFER_MAX_S = 900.0


class Operator:
    def __init__(self, world, history):
        self._world, self._history, self._plan = world, history, history.plan
        history.folder = world.root
        self._keys = [Identity(Random(f"key {self._plan.seed} {n}").randbytes(32)) for n in range(self._plan.machines)]
        self._peers, self._users, self._exported = [each.peer_id for each in self._keys], {}, {}
        removed = [each.machine for each in self._plan.steps if each.kind == "removal"]
        self._members = [each for each in range(self._plan.machines) if each not in (*removed, self._plan.outsider)]

    async def run(self):
        async with trio.open_nursery() as nursery:
            try:
                with trio.fail_after(_SET_UP_S):
                    await self._found_realm()
                    await self._create_queues()
                    await self._start_users(nursery)
            except (Dep2pError, trio.TooSlowError) as error:
                self._history.note("operator", "failed", detail=f"the set-up: {error!r}")
            else:
                await self._play()
                await self._inspect()
            self._history.note("operator", "ended")
            for user in self._users.values():
                user.crash(DAY_S)
            nursery.cancel_scope.cancel()

    @contextlib.asynccontextmanager
    async def _client(self, number):
        with on_machine(number):
            async with self._world.client(number) as client:
                yield client

    def _settings(self, number):
        plan = self._plan
        lines = [f"node.leaf = {str(plan.is_leaf(number)).lower()}", "dashboard.enabled = false"]
        lines += ["node.mdns = false", 'node.port_mapping = "off"']
        if plan.is_site(number):
            lines.append(f'mqtt.listen = "127.0.0.1:{self._world.mqtt_port(number)}"')
        for client in plan.actors.values():
            if client.is_roaming and number in client.machines:
                lines.append(f"mqtt.failover_sites = {json.dumps([self._peers[each] for each in client.machines])}")
        if "sealed" in plan.options:
            lines += [f'sealed.{kind} = [">=member"]' for kind in ("messages", "queues")]
            lines.append('sealed.topics = ["data.>=member"]')
        if "small-limits" in plan.options:
            lines.append(f"limits.delivery_queue_items_max = {SMALL_OUTBOX_ITEMS}")
            lines.append(f"mqtt.backlog_bytes_max = {SMALL_BACKLOG_BYTES}")
        return "\n".join(lines)

    async def _found_realm(self):
        plan = self._plan
        for number in range(plan.machines):
            (directory := self._world.root / str(number)).mkdir(mode=0o700)
            (directory / "config.toml").write_text(self._settings(number))
            self._keys[number].save(directory / "node.key")
            await self._world.start_node(number)
            async with self._client(number) as client:
                await client.join_realm(*await self._realm_for(number))
                while number and not any(each.state == "up" for each in await client.members()):  # noqa: ASYNC110
                    await trio.sleep(0.5)
        await trio.sleep(self._world.settling_s / 2)

    async def _realm_for(self, number):
        plan = self._plan
        if number == 0 and "governed" in plan.options:
            return Realm.governed(REALM, admin=self._peers[0], authority=Identity.generate()), ()
        if number == 0:
            return Realm.generate(REALM), ()
        terms = MemberTerms()
        if number == plan.outsider:
            rights = None if "sealed" in plan.options else RightSet.parse(["subscribe:other.>"])
            terms = MemberTerms(role=Role.READER, rights=rights)
        async with self._client(0) as admin:
            if "governed" in plan.options:
                invite = await admin.governance().invite(InviteTerms(member=terms, is_leaf=plan.is_leaf(number)))
            else:
                invite = await admin.invite()
        invite = Realm.from_invite(invite)
        first = number - 1 if plan.topology == "line" else number % plan.hubs if plan.is_hidden(number) else 0
        async with self._client(first) as hub:
            return invite.realm, await hub.listen_addrs()

    async def _create_queues(self):
        hosts = {each.channel: each.peer for each in self._plan.actors.values() if each.channel.startswith("queue")}
        for name, number in hosts.items():
            async with self._client(number) as client:
                await client.queues.of(REALM).create(name, {"order": "strict", "max_attempts": 100})
                await client.queues.of(REALM).create_channel(name, "workers", exclusive=True)
        for reader in self._plan.readers:
            if reader.kind == "capture":
                self._exported[reader] = 0
                async with self._client(reader.machine) as client:
                    options = {"capture": f"data.{reader.channel}.*", "retention_s": 365 * DAY_S}
                    await client.queues.of(REALM).create(reader.channel, options)
                self._history.note(reader.name, "subscribed")

    async def _start_users(self, nursery):
        for actor in self._plan.actors.values():
            if actor.kind == "capture":
                continue
            kinds = (SendingProgram, MqttSender) if actor in self._plan.senders else (ReadingProgram, MqttReader)
            user = self._users[actor.name] = kinds[actor.is_mqtt](actor, self._world, self._history, self._peers)
            if actor.name == "guest":
                async with self._client(actor.machine) as client:
                    user.password = (await client.admin.create_token("guest", ["subscribe:other.>"])).secret
            with on_machine(None if actor.is_mqtt else actor.machine):
                nursery.start_soon(user.run)
            if any((each.kind, each.actor) == ("late", actor.name) for each in self._plan.steps):
                continue
            user.may_start.set()
            if not actor.kind.endswith("spy"):
                await user.is_ready.wait()
        await trio.sleep(self._world.settling_s)

    async def _play(self):
        faults, before_s = Faults(self._world, self._history, self._users, self._peers), 0.0
        self._history.note("operator", "began")
        async with trio.open_nursery() as nursery:
            for step in self._plan.steps:
                await trio.sleep(step.at_s - before_s)
                before_s = step.at_s
                if step.kind == "send":
                    self._users[step.actor].send(step.count, step.amount)
                else:
                    nursery.start_soon(faults.cause, step)

    async def _inspect(self):
        history = self._history
        history.note("operator", "all healed")
        await self._settle()
        history.note("operator", "deadline")
        for sender in self._plan.senders:  # each must work again, and a later message brings the gaps
            if not sender.is_retained and sender.machine in self._members:
                self._users[sender.name].send(1, 0)
        await self._settle()
        await self._on_members(self._read_last_values)
        await self._on_members(self._check, "check")
        kinds = {kind for each in history.events if each.what == "check" for kind, _ in each.detail}
        if kinds or not is_settled(history):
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
        readers = (each for each in self._plan.readers if each.channel.startswith("topic") and "spy" not in each.kind)
        return all(each.name in back for each in readers if each.machine in self._members)

    async def _on_members(self, action, *arguments):
        for number in self._members:
            try:
                async with self._client(number) as client:
                    await action(client, number, *arguments)
            except Dep2pError as error:
                self._history.note(number, "failed", detail=f"{action.__name__.strip('_')}: {error!r}")

    async def _export(self, client, number):
        for reader, count in self._exported.items():
            if reader.machine == number:
                async with client.queues.of(REALM).export(reader.channel) as messages:
                    bodies = [each.body async for each in messages]
                for body in bodies[count:]:
                    self._history.note(reader.name, "got", message_in(body))
                self._exported[reader] = len(bodies)

    async def _read_last_values(self, client, number):
        for reader in self._exported:
            if reader.machine == number:
                values = []
                async with client.subscribe(f"data.{reader.channel}.*", last=True) as items:
                    with trio.move_on_after(3):
                        async for item in items:
                            values += [message_in(item.body)] if isinstance(item, TopicMessage) else []
                self._history.note(reader.name, "last values", detail=dict(values))

    async def _look(self, client, number):
        states = {self._peers.index(each.peer): each.state for each in await client.members()}
        unknown = "up" if self._plan.is_leaf(number) else "unknown"  # a leaf learns only the members that it needs
        absent = [each for each in self._members if each != number and states.get(each, unknown) != "up"]
        self._history.note(number, "absent", detail=absent)
        if any(each.is_retained for each in self._plan.senders):
            values = None
            with contextlib.suppress(Dep2pError), trio.move_on_after(5):
                values = {each.topic.split(".")[1]: message_in(each.body) for each in await client.retained("data.>")}
            self._history.note(number, "values", detail=values)

    async def _check(self, client, number, what):
        findings = (await client.admin.monitor()).attention
        self._history.note(number, what, detail=[(each.kind, each.text) for each in findings])

    async def _read_losses(self, client, number):
        """Follow the findings of `check` to their details."""
        kinds, reports, limits = {each.kind for each in (await client.admin.monitor()).attention}, Counter(), Limits()
        failed = (await client.outbox.listing(failed=True)).items if "failed" in kinds else ()
        for each in failed:
            cause = cause_in(each.state, each.last_error)
            reports[Report(cause, self._peers.index(each.peer), each.topic or each.name)] += 1
        if len(failed) >= limits.delivery_lost_items_max:
            reports[OVERFLOW] = 1
        for loss in (await client.status()).losses if kinds & {"data_loss", "drops"} else ():
            reports[Report(cause_in("failed", loss.cause))] += loss.count or 0
        self._history.note(number, "losses", detail=dict(reports))

    async def _accept_losses(self, client, _number):
        await client.outbox.forget_lost()
        await client._transport.ask("DELETE", "/v1/losses", DataLosses)  # `dep2p losses --acknowledge`
