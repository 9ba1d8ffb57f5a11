"""upgrade: five daemons under traffic go from the previous release to this tree, one at a time."""

import itertools
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import trio

from bench.harness.compare import Run
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.upgrade.daemons import PAUSE_S, WAIT_S, UpgradedDaemon, until
from bench.upgrade.fleet import upgrade_fleets
from bench.upgrade.releases import PREVIOUS_RELEASE, THIS_TREE, export_commit
from bench.upgrade.subscribers import PATTERN, DurableReader, topic_of
from dep2p import Dep2pError, Identity, InviteTerms, PeerId, Realm
from dep2p.client import Client, Notification, Request

DAEMONS: Final = 5
_CALLS_PER_STAGE: Final = 5
"""Calls of each kind that each node completes between two restarts."""
_NAME: Final = "work"
_LATE: Final = "late"
_BACKLOG: Final = [b"%d" % each for each in range(300)]
"""What each daemon accepts under the previous release, for a handler that comes after the last upgrade."""
_HISTORY: Final = "history"
_CAPTURING: Final = (1, 3)
"""The daemons that capture the topics. For a part of the run they have different releases."""


@dataclass(slots=True)
class _Traffic:
    """The calls of one kind from one node."""

    kind: str
    done: list[bytes] = field(default_factory=list[bytes])
    """The bodies of the calls that succeeded."""
    errors: list[str] = field(default_factory=list[str])
    longest_s: float = 0.0

    async def run(self, call: Callable[[bytes], Awaitable[object]], prefix: str, stop: trio.Event) -> None:
        for number in itertools.count():
            body, began_s = f"{self.kind}/{prefix}/{number}".encode(), trio.current_time()
            try:
                await call(body)
                self.done.append(body)
            except Dep2pError as error:
                self.errors.append(f"{body.decode()}: {type(error).__name__}: {error}")
            self.longest_s = max(self.longest_s, trio.current_time() - began_s)
            await trio.sleep(PAUSE_S)
            if stop.is_set():
                return


async def _serve(client: Client, arrived: set[bytes]) -> None:
    async def echo(request: Request) -> bytes:
        return request.body

    async def take(notification: Notification) -> None:
        arrived.add(notification.body)

    client.on_request(_NAME, group="workers")(echo)
    client.on_notify(_NAME)(take)
    await client.handlers_ready()
    await client.queues.of("fleet").create(_NAME)
    await client.queues.of("fleet").create_channel(_NAME, "workers")


async def _consume(client: Client, broker: PeerId, arrived: set[bytes]) -> None:
    async with client.queues.at(broker).consume(_NAME, "workers") as messages:
        async for message in messages:
            arrived.add(message.body)
            with suppress(Dep2pError):  # the broker delivers it again
                await message.finish()


def _calls(client: Client, peer: PeerId, topic: str) -> dict[str, Callable[[bytes], Awaitable[object]]]:
    return {
        "request": lambda body: client.request(peer, _NAME, body, idempotent=True, timeout_s=WAIT_S),
        "service": lambda body: client.request_any(_NAME, body, idempotent=True, timeout_s=WAIT_S),
        "reliable": lambda body: client.send(peer, _NAME, body, reliable=True),
        "queue": lambda body: client.queues.at(peer).publish(_NAME, body, timeout_s=WAIT_S),
        "captured": lambda body: client.publish_reliably(topic, body),
    }


async def _form_realm(clients: list[Client]) -> None:
    async def knows_all(client: Client) -> bool:
        return sum(each.state == "up" for each in await client.members()) >= DAEMONS - 1

    admin = clients[0]
    await admin.join_realm(Realm.governed("fleet", admin=await admin.peer_id(), authority=Identity.generate()))
    invite = await admin.governance().invite(InviteTerms(uses=DAEMONS))
    for client in clients[1:]:
        await client.join_realm(Realm.from_invite(invite).realm)
    for client in clients:
        await until("the admission of all", partial(knows_all, client))


async def _knows_captures(client: Client) -> bool:
    """Whether a daemon knows every capturing member. Until then, its reliable publishes do not wait for them."""
    return sum(each.name == _HISTORY for each in await client.queues.hosts()) == len(_CAPTURING)


async def _let_traffic_flow(traffic: list[_Traffic], readers: list[DurableReader]) -> None:
    lists = [each.done for each in traffic] + [each.bodies for each in readers]
    wanted = [len(each) + _CALLS_PER_STAGE for each in lists]

    async def has_flowed() -> bool:
        return all(len(each) >= count for each, count in zip(lists, wanted, strict=True))

    await until("traffic of each kind from each node, and to each durable subscriber", has_flowed)


async def _fill_backlogs(clients: list[Client], peers: list[PeerId]) -> None:
    for (number, client), body in itertools.product(enumerate(clients), _BACKLOG):
        await client.send(peers[number - 1], _LATE, body, reliable=True, ttl_s=3_600)


async def _check_backlog(sender: Client, receiver: Client) -> None:
    arrived: list[bytes] = []

    async def take(notification: Notification) -> None:
        arrived.append(notification.body)

    receiver.on_notify(_LATE)(take)
    await sender.outbox.flush(timeout_s=WAIT_S)
    if arrived != _BACKLOG:
        raise WorkerError(f"a backlog of {len(_BACKLOG)} messages arrived as {len(arrived)}, or in another order")


async def upgrade(run: Run) -> list[Result]:
    """Upgrade equal members under traffic, and then fleets with backlogs. Raises WorkerError."""
    return [*await _upgrade_equals(), *await upgrade_fleets(run)]


async def _upgrade_equals() -> list[Result]:
    """upgrade/longest-call: the longest wait of an idempotent request, against the longest restart of a daemon.

    Each daemon has a durable subscriber that reads throughout. One more stops under the previous release and resumes
    after the last upgrade, and a new one then reads the whole history.

    Raises WorkerError when an accepted reliable, queued or captured message is lost, a subscriber gets a gap or an
    author's messages out of order, or an idempotent request fails.
    """
    arrived: set[bytes] = set()
    traffic: list[_Traffic] = []
    restarts_s: list[float] = []
    async with AsyncExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-upgrade-")))
        previous = export_commit(PREVIOUS_RELEASE, root / "release")
        daemons = [UpgradedDaemon(root / str(number)) for number in range(DAEMONS)]
        clients: list[Client] = []
        for daemon in daemons:
            stack.push_async_callback(daemon.kill)
            await daemon.start(previous)
            opened = Client.open(data_dir=daemon.data_dir, call_reconnect_s=WAIT_S)
            clients.append(await stack.enter_async_context(opened))
        for client in clients:
            await until("the start of a daemon", client.healthy)
        await _form_realm(clients)
        peers = [await client.peer_id() for client in clients]
        for client in clients:
            await _serve(client, arrived)
        for client in clients:
            await until("the offer of the service", client.offered_services)
        for number in _CAPTURING:
            await clients[number].queues.of("fleet").create(_HISTORY, {"capture": PATTERN})
        for client in clients:
            await until("the announcement of both captures", partial(_knows_captures, client))
        await _fill_backlogs(clients, peers)
        readers = [DurableReader(client, f"reader-{number}") for number, client in enumerate(clients)]
        paused, late = DurableReader(clients[2], "paused"), DurableReader(clients[4], "late")
        everyone = [*readers, paused, late]

        def missing() -> list[bytes]:
            kept = [body for each in traffic if each.kind in ("reliable", "queue") for body in each.done]
            published = [body for each in traffic if each.kind == "captured" for body in each.done]
            return [body for body in kept if body not in arrived] + [
                body for reader in everyone for body in reader.lacks(published)
            ]

        async with trio.open_nursery() as consumers:
            stop = trio.Event()
            async with trio.open_nursery() as callers:
                for number, client in enumerate(clients):
                    consumers.start_soon(_consume, client, peers[number - 2], arrived)
                    consumers.start_soon(readers[number].run)
                    for kind, call in _calls(client, peers[number - 1], topic_of(number)).items():
                        traffic.append(_Traffic(kind))
                        callers.start_soon(traffic[-1].run, call, str(number), stop)
                await paused.run(_CALLS_PER_STAGE * DAEMONS)
                await _let_traffic_flow(traffic, readers)
                for daemon, client in zip(daemons, clients, strict=True):
                    began_s = trio.current_time()
                    await daemon.stop()
                    await daemon.start(THIS_TREE)
                    await until("the start of an upgraded daemon", client.healthy)
                    restarts_s.append(trio.current_time() - began_s)
                    await _let_traffic_flow(traffic, readers)
                consumers.start_soon(paused.run)
                consumers.start_soon(late.run)
                await _let_traffic_flow(traffic, everyone)
                stop.set()
            with trio.move_on_after(WAIT_S):
                while missing():  # noqa: ASYNC110 - many tasks take messages
                    await trio.sleep(PAUSE_S)
            consumers.cancel_scope.cancel()
        for number, client in enumerate(clients):
            await _check_backlog(client, clients[number - 1])
    return [_verdict(traffic, everyone, missing(), max(restarts_s))]


def _verdict(traffic: list[_Traffic], readers: list[DurableReader], lost: list[bytes], restart_s: float) -> Result:
    requests = [each for each in traffic if each.kind in ("request", "service")]
    failed = [error for each in requests for error in each.errors]
    counts = {"daemons": DAEMONS, "backlog": DAEMONS * len(_BACKLOG), "lost": len(lost), "requests_failed": len(failed)}
    for each in traffic:
        counts[each.kind] = counts.get(each.kind, 0) + len(each.done)
        for error in each.errors:
            print(error, file=sys.stderr)
    # The caller knows that such a message may not have been accepted, so it is no loss.
    counts["sends_failed"] = sum(len(each.errors) for each in traffic) - len(failed)
    faults = [fault for each in readers for fault in each.faults]
    counts |= {"durable_subscribers": len(readers), "subscriber_faults": len(faults)}
    # A subscriber gets the messages since its last saved position again when its daemon restarts.
    counts["redelivered"] = sum(each.redelivered for each in readers)
    if lost or failed or faults:
        raise WorkerError(
            f"the upgrade was not seamless: {counts}; the first lost messages: {lost[:5]}; the first faults of "
            f"subscribers: {faults[:5]}"
        )
    longest = Sample(max(each.longest_s for each in requests))
    return Result("upgrade/longest-call", "s", "the longest restart", [longest], [Sample(restart_s)], counts)
