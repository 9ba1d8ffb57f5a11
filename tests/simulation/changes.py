"""Carries out the operator's changes. Like a person, it repeats a command that a fault has spoilt."""

import contextlib
import math
import re
import shutil

import trio

from dep2p import Dep2pError, MemberTerms
from dep2p.errors import PeerNotFoundError, QueueNotFoundError
from dep2p.protocols.rights.roles import Role
from tests.simulation.effects import refuse_wrong_argument
from tests.simulation.fleet import NO_RIGHTS
from tests.simulation.programs import REALM

_TRIES, _PAUSE_S = 80, 5


class Changes:
    def __init__(self, world, history, fleet):
        self._world, self._plan, self._fleet = world, history.plan, fleet
        self._note, self._faults = history.note, history.faults
        self._forgetting = trio.Lock()
        """Two such steps at once would each wait for the machine that the other keeps off."""
        self.by_kind = {
            "install": self._install,
            "removal": self._remove,
            "retire": self._retire,
            "replace": self._replace,
            "forget": self._forget_and_return,
            "add-capture": self._add_capture,
            "delete-capture": self._delete_capture,
            "move-capture": self._move_capture,
            "rights": self._withdraw_rights,
            "replay": self._replay,
            "overlap": self._overlap,
        }
        """Each returns False if it found nothing to act on."""

    async def _insist(self, number, command, *arguments):
        """Return the result of a command, which gets a client of the machine."""
        tries = 0
        while tries < _TRIES:
            try:
                async with self._fleet.client(number) as client:
                    return await command(client, *arguments)
            except Dep2pError as error:
                refuse_wrong_argument(error)
                failure = error
            if not self._is_absent(number):  # a machine that is off for weeks would use up all tries
                tries += 1
            await trio.sleep(_PAUSE_S)
        self._note(number, "failed", detail=f"a command of the operator: {failure!r}")
        return None

    def _is_absent(self, number):
        lasting = (each.step for each in self._faults if each.ended_s == math.inf)
        return any((step.kind, step.machine) == ("absence", number) for step in lasting)

    async def _join(self, number, invite):
        await self._fleet.install(number)
        await self._insist(number, lambda client: client.join_realm(*invite))

    async def _install(self, step):
        with self._world.network.cut([step.machine] if step.lasts_s else []):
            await self._join(step.machine, self._fleet.invites[step.machine])
            for user in self._fleet.users.values():
                if user.actor.machine == step.machine:
                    user.may_start.set()
            await trio.sleep(step.lasts_s)

    async def _remove(self, step):
        await self._insist(0, lambda admin: admin.governance().remove(self._fleet.peers[step.machine]))
        self._note(step.machine, "removed")

    async def _destroy(self, number):
        """Cut a machine's power for good, after a last look at its captures."""
        await self._insist(number, self._fleet.export, number)
        await self._world.stop_node(number, kill=True, is_silent=True)
        shutil.rmtree(self._world.root / str(number))
        self._note(number, "destroyed")

    async def _retire(self, step):
        async def forget(client):
            with contextlib.suppress(PeerNotFoundError):
                await _forget_once_disconnected(client, self._fleet.peers[step.machine])
            await client.outbox.drop(peer=self._fleet.peers[step.machine])  # a forgotten member may still return

        await self._destroy(step.machine)
        await trio.sleep(step.lasts_s)
        if "governed" in self._plan.options:
            await self._remove(step)
        else:
            for number in self._plan.members:
                await self._insist(number, forget)

    async def _forget_and_return(self, step):
        """All members forget a machine that is off. It returns, and the operator does what `check` advises."""

        async def forget(client):
            with contextlib.suppress(PeerNotFoundError):
                await _forget_once_disconnected(client, self._fleet.peers[step.machine])

        async def delete_outdated_channels(client):
            for each in (await client.admin.monitor()).attention:
                if advice := re.search(r"rm-channel (\S+) (\S+) --peer (\w+) --realm ", each.todo):
                    await client.queues.at(advice[3]).delete_channel(advice[1], advice[2])

        async with self._forgetting:
            await self._world.stop_node(step.machine, kill=True)
            await trio.sleep(step.lasts_s)
            for number in self._plan.members:
                if number != step.machine:
                    await self._insist(number, forget)
            await trio.sleep(step.lasts_s)
            await self._world.start_node(step.machine)
        for _ in range(3):
            await trio.sleep(2 * step.lasts_s)
            await self._insist(step.machine, delete_outdated_channels)

    async def _replace(self, step):
        fleet, number = self._fleet, step.machine
        await self._destroy(number)
        await trio.sleep(step.lasts_s)
        self._note(number, "replacing")
        if invite := await self._insist(0, lambda _admin: fleet.invite(number, is_successor=True)):
            if step.amount:
                await trio.sleep(step.amount)
            fleet.peers.renew(number)
            await self._join(number, invite)
            for reader in fleet.captures_on(number):
                await self._insist(number, fleet.create_capture, number, reader)

    async def _add_capture(self, step):
        await self._insist(step.machine, self._fleet.create_capture, step.machine, self._plan.actors[step.actor])

    async def _delete_capture(self, step):
        async def delete(client):
            with contextlib.suppress(QueueNotFoundError):  # an earlier try has lost only its answer
                await self._fleet.export_capture(client, reader)
                await client.queues.of(REALM).delete(reader.channel)

        reader = self._plan.actors[step.actor]
        await self._insist(step.machine, delete)
        del self._fleet.captures[reader]
        self._note(reader.name, "destroyed")

    async def _move_capture(self, step):
        reader = self._plan.actors[step.actor]
        await self._delete_capture(step)
        await trio.sleep(step.lasts_s)
        await self._insist(reader.moves_to, self._fleet.create_capture, reader.moves_to, reader)

    async def _withdraw_rights(self, step):
        async def admit(admin, terms):
            await admin.governance().admit(self._fleet.peers[step.machine], terms)

        await self._insist(0, admit, MemberTerms(role=Role.READER, rights=NO_RIGHTS))
        self._note(step.machine, "denied")
        await trio.sleep(step.lasts_s)
        self._note(step.machine, "allowing")
        await self._insist(0, admit, MemberTerms(role=Role.MEMBER))

    async def _replay(self, step):
        count = await self._insist(step.machine, lambda client: client.outbox.replay(expired=True))
        self._note(step.machine, "replayed", detail=count)
        return bool(count)

    async def _overlap(self, step):
        old = self._fleet.users[step.actor]
        if was_reading := old.is_reading:
            old.supersede()
            new = await self._fleet.add_user(old.actor)
            new.may_start.set()
            await trio.sleep(step.lasts_s)
            old.exit(math.inf)
        return was_reading


async def _forget_once_disconnected(client, peer):
    """A machine that has lost its power counts as connected until its keepalives fail, and cannot be forgotten."""
    for _ in range(_TRIES):
        try:
            return await client.forget_member(peer)
        except ValueError as error:
            if "is connected" not in str(error):
                raise
        await trio.sleep(_PAUSE_S)
    return await client.forget_member(peer)
