"""removal: an admin removes a member at work, among real daemons, of which one is away."""

import logging
import os
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import trio

from bench.harness.compare import Run
from bench.harness.processes import WorkerError, other_process
from bench.harness.report import Result, Sample
from bench.harness.servers import free_port
from bench.rights.thief import NAME, NEWS, PAUSE_S, USES, Thief, Traffic, again_and_again, stamp
from dep2p import Dep2pError, Identity, InviteTerms, Limits, MemberTerms, Node, PeerId, Realm, TopicMessage
from dep2p.client import Client, ClientServedSession, ClientSessionRequest, ClientStream, Notification, Request
from dep2p.protocols.rights.roles import Role

_DAEMONS_MAX: Final = 20
_DAEMONS_MIN: Final = 3
_LIMITS: Final = Limits(drain_timeout_s=0.1)
_WAIT_S: Final = 180.0
_WATCH_S: Final = 2.0
"""Seconds for which the thief goes on after the last node has learned of its removal."""
_SPREAD_WANTED_MS: Final = 1_000.0


@dataclass(frozen=True, slots=True)
class _Member:
    client: Client
    peer: PeerId
    addr: str
    control_addr: str


async def _until(what: str, condition: Callable[[], Awaitable[object]]) -> None:
    why = ""
    with trio.move_on_after(_WAIT_S):
        while True:
            try:
                if await condition():
                    return
            except Dep2pError as error:
                why = f": {error}"
            await trio.sleep(PAUSE_S)
    raise WorkerError(f"{what} did not happen in {_WAIT_S:g} s{why}")


@asynccontextmanager
async def _daemon(data_dir: Path) -> AsyncGenerator[_Member]:
    command = [sys.executable, "-m", "dep2p.daemon", "--data-dir", str(data_dir), "--listen", "/ip4/127.0.0.1/tcp/0"]
    settings = {name: value for name, value in os.environ.items() if not name.startswith("DEP2P_")}
    control_addr = f"127.0.0.1:{free_port()}"
    settings |= {"DEP2P_CONTROL_TCP": control_addr, "DEP2P_LIMITS_DRAIN_TIMEOUT_S": "0.2"}
    async with other_process(command, settings), Client.open(data_dir=data_dir) as client:
        await _until("the start of a daemon", client.healthy)
        yield _Member(client, await client.peer_id(), (await client.listen_addrs())[0], control_addr)


async def _join(member: _Member, invite: str) -> None:
    async def is_in() -> bool:
        return any(each.state == "up" and each.peer != member.peer for each in await member.client.members())

    await member.client.join_realm(Realm.from_invite(invite).realm)
    await _until("an admission", is_in)


async def _read_topic(member: _Member, traffic: Traffic) -> None:
    async with member.client.subscribe(NAME) as messages:
        async for message in messages:
            if isinstance(message, TopicMessage):
                traffic.note(member.peer, "publish", message.body)


async def _serve(member: _Member, traffic: Traffic, nursery: trio.Nursery) -> None:
    """Offer each feature to the thief, and note its payloads."""
    client, note = member.client, partial(traffic.note, member.peer)

    async def on_request(request: Request) -> bytes:
        note("request", request.body)
        return b""

    async def on_notify(notification: Notification) -> None:
        note("reliable" if notification.is_reliable else "notify", notification.body)

    async def on_stream(stream: ClientStream) -> None:
        with suppress(Dep2pError):
            async for item in stream:
                note("stream", item)

    async def on_session(session: ClientServedSession) -> None:
        with suppress(Dep2pError):
            while True:
                await session.push(stamp())
                await trio.sleep(PAUSE_S)

    async def on_session_request(request: ClientSessionRequest) -> bytes:
        note("session", request.body)
        return b""

    client.on_request(NAME)(on_request)
    client.on_notify(NAME)(on_notify)
    client.on_stream(NAME)(on_stream)
    client.sessions.serve(NAME, on_session, on_request=on_session_request)
    await client.handlers_ready()
    queues = client.queues.of("bench")
    for name in (NAME, NEWS):
        await queues.create(name)
    nursery.start_soon(again_and_again, lambda: queues.publish(NEWS, stamp()))
    nursery.start_soon(again_and_again, lambda: client.publish(NEWS, stamp()))


async def _learned_s(member: _Member) -> float:
    """Wait until the member has the removal; return when it took it."""

    async def times() -> list[float]:
        return [each.learned_s for each in (await member.client.governance().ledger()).removals if each.learned_s]

    await _until("the spread of the removal", times)
    return (await times())[0]


async def _admitted_by(invite: str, member: _Member) -> int:
    """Return 1 when the invite lets a new node in at the member."""
    async with Node.open(Realm.from_invite(invite).realm, outbox="memory") as accomplice:
        with suppress(Dep2pError):
            await accomplice.connect(member.addr)
        return sum(each.peer == accomplice.peer_id for each in (await member.client.governance().ledger()).members)


async def removal(run: Run) -> list[Result]:
    """removal/spread: the time until the last of the online daemons has the removal, and what passed after it.

    Raises WorkerError when a payload passed that was made after its node had learned of the removal.
    """
    logging.getLogger("dep2p").addHandler(quiet := logging.NullHandler())  # the thief's node warns of each refusal
    count = max(_DAEMONS_MIN, min(_DAEMONS_MAX, run.effort.peers))
    authority, traffic = Identity.generate(), Traffic()
    async with AsyncExitStack() as stack:
        stack.callback(logging.getLogger("dep2p").removeHandler, quiet)
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-removal-")))
        online = [await stack.enter_async_context(_daemon(root / str(number))) for number in range(count - 1)]
        admin, targets = online[0], (online[0], online[-1])
        await admin.client.join_realm(Realm.governed("bench", admin=admin.peer, authority=authority))
        governance = admin.client.governance()
        invite = await governance.invite(InviteTerms(uses=count + 1))
        for member in online[1:]:
            await _join(member, invite)
        node = await stack.enter_async_context(
            Node.open(Realm.from_invite(invite).realm, limits=_LIMITS, relay="open", outbox="memory")
        )
        await node.connect(admin.addr)
        await governance.admit(node.peer_id, MemberTerms(role=Role.ADMIN), authority=authority)
        await _until("the thief's promotion", node.governance().invite)
        own_invite = await node.governance().invite(InviteTerms(is_bearer=True))
        async with _daemon(root / "away") as away:
            await _join(away, invite)
        hidden = await stack.enter_async_context(
            Node.open(Realm.from_invite(invite).realm, listen=[], limits=_LIMITS, relay="client", outbox="memory")
        )
        caller = await stack.enter_async_context(Node.open(listen=[], limits=_LIMITS, relay="client", outbox="memory"))

        async def hidden_learned_s() -> list[float]:
            return [each.learned_s for each in hidden.governance().ledger().removals if each.learned_s]

        async def is_at_work() -> bool:
            wanted = [(each.peer, use) for each in targets for use in (*USES, "token", "token-read")] + [
                (each.peer, "publish") for each in online
            ]
            wanted.append((hidden.peer_id, "relay"))
            if missing := [use for peer, use in wanted if (peer, use) not in traffic.made_s]:
                raise Dep2pError(f"no payload passed by {', '.join(missing)}")
            return True

        async with trio.open_nursery() as nursery:
            thief = Thief(node, traffic, nursery)
            for member in online:
                nursery.start_soon(_read_topic, member, traffic)
            for member in targets:
                await _serve(member, traffic, nursery)
                thief.work_at(member.peer, member.addr)
                token = await member.client.admin.create_token("thief", ["observe", "subscribe"], member=node.peer_id)
                thief.use_token(member.peer, member.control_addr, token.secret)
            thief.relay_to(hidden.peer_id, caller)
            await _until("each use of the thief", is_at_work)
            began_s = time.time()
            await governance.remove(node.peer_id, reason="stolen", authority=authority)
            learned_s = {member.peer: await _learned_s(member) for member in online}
            await _until("the spread of the removal", hidden_learned_s)
            (learned_s[hidden.peer_id],) = await hidden_learned_s()
            async with _daemon(root / "away") as away, trio.open_nursery() as at_away:
                at_away.start_soon(_read_topic, away, traffic)
                thief.work_at(away.peer, away.addr)
                await _serve(away, traffic, at_away)
                await _learned_s(away)
                await trio.sleep(_WATCH_S)
                at_away.cancel_scope.cancel()
            nursery.cancel_scope.cancel()
        failures = {
            "passed_after": sum(traffic.after(peer, time_s) for peer, time_s in learned_s.items()),
            "passed_at_away": traffic.after(away.peer, 0.0),
            "admitted_by_its_invite": await _admitted_by(own_invite, admin),
        }
    if any(failures.values()):
        raise WorkerError(f"a removed member was served: {failures}")
    times_ms = sorted((each - began_s) * 1_000 for each in learned_s.values())
    spread = Sample(times_ms[-1], times_ms[len(times_ms) // 2], times_ms[-1])
    counts = {"daemons": count, "passed_before": sum(map(len, traffic.made_s.values())), **failures}
    return [Result("removal/spread", "ms", "one second", [spread], [Sample(_SPREAD_WANTED_MS)], counts, target=1.0)]
