"""``dep2p peer``: the peers that the node is connected to."""

import time
from typing import Annotated

import typer

from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.names import member_label, name_or_id
from dep2p.cli.framework.quantities import time_option
from dep2p.cli.framework.render import duration, left_of, peer_matches, table
from dep2p.cli.framework.resolve import refuse_self, resolve_peer
from dep2p.errors import RequestTimeoutError
from dep2p.errors.codes import EXIT_OK, EXIT_TIMEOUT
from dep2p.errors.outside_text import printable
lazy from dep2p.client import BlockedPeer, Client
lazy from dep2p.control.replies import ConnectedPeer, ConnectionSummary, PeerSummary

PeerArgument = Annotated[str, typer.Argument(description="Peer id, or an abbreviation of a known one.", metavar="PEER")]


def list_peers(
    run: Invocation, full: Annotated[bool, typer.Option("--full", description="Print whole peer ids.")] = False
) -> None:
    """List connected peers."""

    peers = run.with_calls(lambda client: client.peers())
    if run.json:
        run.emit({"peers": peers})
    elif not peers and any(each.members_known > 1 for each in run.with_calls(lambda client: client.realms())):
        run.say("not connected to any peer: the other members are down or unreachable; see `dep2p realm members`")
    elif not peers:
        run.say("not connected to any peer; try `dep2p realm join` or `dep2p peer connect ADDR`")
    else:
        run.print(
            table(
                ["PEER", "DIRECTION", "ADDRESS", "PATH", "RTT", "AGE", "REALMS"],
                [r for p in peers for r in _rows(p, full)],
            )
        )


def _rows(peer: "PeerSummary", full: bool) -> list[list[str]]:
    name = member_label(peer.peer, full=full)
    realms = ", ".join(map(printable, peer.realms)) or "-"
    rows = [
        [
            name,
            each.direction,
            printable(each.addr.partition("/p2p-circuit")[0].partition("/p2p/")[0] or "-"),
            path_of(each),
            "-" if each.rtt_ms is None else duration(each.rtt_ms / 1000),
            duration(each.age_s),
            realms,
        ]
        for each in peer.connections
    ]
    return rows or [[name, "-", "-", "-", "-", "-", realms]]


def path_of(connection: "ConnectionSummary") -> str:
    """``direct tcp``, or ``relayed via RELAY tcp``, with what the relay still carries where that is limited."""
    circuit, transport = connection.circuit, f" {printable(connection.transport)}" if connection.transport else ""
    if circuit is None:
        return f"direct{transport}"
    path = f"relayed via {member_label(circuit.relay)}{transport}"
    return f"{path}, limited: {left_of(circuit.data_left_bytes, circuit.time_left_s)}" if circuit.limited else path


def connect(
    run: Invocation,
    addr: Annotated[
        str,
        typer.Argument(
            description="An address ending in /p2p/PEER, as printed by `dep2p id`, or a known peer.", metavar="ADDR"
        ),
    ],
    timeout: Annotated[float, time_option("--timeout", "-t", help="Time to wait.", min=0.1, max=100)] = 10.0,
) -> None:
    """Connect to a peer."""

    async def body(client: "Client") -> "ConnectedPeer":
        if not addr.startswith("/") and (":" in addr or "." in addr.replace("...", "")):
            raise CliError(
                f"{addr!r} is not an address",
                "D4004",
                tries=("write it like /ip4/192.0.2.7/tcp/4001/p2p/12D3KooW…, as `dep2p id` prints it on that node",),
            )
        target = addr if addr.startswith("/") else await resolve_peer(client, addr)
        await refuse_self(client, target.rpartition("/p2p/")[2])
        return await client.connect(target, timeout_s=timeout)

    found = run.with_calls(body)
    if run.json:
        run.emit(found)
        return
    realms = ", ".join(map(printable, found.realms))
    known = f"member of {realms}" if realms else "not in any of this node's realms"
    run.print(f"connected to {name_or_id(found.peer)} at {printable(found.addr or '?')}, {known}")


def ping(
    run: Invocation,
    peer_text: PeerArgument,
    count: Annotated[int, typer.Option("--count", "-n", description="Number of pings to send.", ge=1, le=1000)] = 4,
    timeout: Annotated[
        float, time_option("--timeout", "-t", help="Time to wait for each ping.", min=0.1, max=60)
    ] = 5.0,
) -> int:
    """Measure the round-trip time to a peer. Exit with status 5 if it does not answer."""

    async def body(client: "Client") -> tuple[str, list[float | None]]:
        peer = await resolve_peer(client, peer_text)
        await refuse_self(client, peer)
        found: list[float | None] = []
        for number in range(1, count + 1):
            try:
                rtt_s: float | None = await client.ping(peer, timeout_s=timeout)
            except RequestTimeoutError:
                rtt_s = None
            found.append(rtt_s)
            if not run.json:
                outcome = f"no answer in {timeout:g} s" if rtt_s is None else f"time={rtt_s * 1000:.2f} ms"
                run.print(f"{member_label(peer)} seq={number} {outcome}")
        return peer, found

    peer, rtts = run.with_calls(body)
    answered = sorted(rtt for rtt in rtts if rtt is not None)
    if run.json:
        run.emit(
            {
                "peer": peer,
                "sent": len(rtts),
                "answered": len(answered),
                "rtts_ms": [None if rtt is None else rtt * 1000 for rtt in rtts],
            }
        )
    elif answered:
        middle = answered[len(answered) // 2]
        run.print(
            f"{len(answered)} of {len(rtts)} answered, min/median/max "
            f"{answered[0] * 1000:.2f}/{middle * 1000:.2f}/{answered[-1] * 1000:.2f} ms"
        )
    return EXIT_OK if answered else EXIT_TIMEOUT


def disconnect(run: Invocation, peer_text: PeerArgument) -> None:
    """Close all connections to a peer and stop redialing it automatically."""

    async def body(client: "Client") -> str:
        peer = await resolve_peer(client, peer_text)
        if not await client.disconnect(peer):
            raise CliError(f"not connected to {peer}", "D4005", tries=("dep2p peer ls",))
        return peer

    peer = run.with_calls(body)
    if run.json:
        run.emit({"peer": peer, "disconnected": True})
    else:
        run.say(f"disconnected from {member_label(peer)}")


def block(
    run: Invocation,
    peer_text: PeerArgument,
    reason: Annotated[str, typer.Option("--reason", description="A note to show in `dep2p peer blocked`.")] = "",
) -> None:
    """Block a peer at this node, now and after restarts."""

    async def body(client: "Client") -> "BlockedPeer":
        peer = await resolve_peer(client, peer_text)
        return await client.blocks.add(peer, reason=reason)

    entry = run.with_calls(body)
    if run.json:
        run.emit(entry)
    else:
        run.say(f"this node blocks {name_or_id(entry.peer)}; other members still serve it")


def unblock(run: Invocation, peer_text: PeerArgument) -> None:
    """Let a blocked peer connect again."""

    async def body(client: "Client") -> tuple[str, bool]:
        fitting = [each.peer for each in await client.blocks.listing() if peer_matches(each.peer, peer_text)]
        peer = fitting[0] if len(fitting) == 1 else await resolve_peer(client, peer_text)
        return peer, await client.blocks.remove(peer)

    peer, was_blocked = run.with_calls(body)
    if run.json:
        run.emit({"peer": peer, "was_blocked": was_blocked})
    else:
        run.say(f"{name_or_id(peer)} {'may connect again' if was_blocked else 'was not blocked'}")


def list_blocked(run: Invocation) -> None:
    """List the peers that this node blocks."""
    peers, now_s = run.with_calls(lambda client: client.blocks.listing()), time.time()
    if run.json:
        run.emit({"peers": peers})
    elif not peers:
        run.say("no peers are blocked")
    else:
        rows = [
            [name_or_id(each.peer), duration(max(0.0, now_s - each.blocked_at_s)), printable(each.reason) or "-"]
            for each in peers
        ]
        run.print(table(["PEER", "AGE", "REASON"], rows))


def register(app: typer.Typer) -> None:
    """Add the group ``peer``."""
    sub = group(app, "peer", "List and manage the node's connections to peers.")
    command(sub, "ls", examples=[("dep2p peer ls", "one line per connection")])(list_peers)
    command(
        sub,
        "connect",
        examples=[("dep2p peer connect /ip4/192.0.2.7/tcp/4001/p2p/12D3KooW…", "an address from `dep2p id`")],
    )(connect)
    command(sub, "ping", examples=[("dep2p peer ping f3Qa --count 3", "three round trips")])(ping)
    command(sub, "disconnect", examples=[("dep2p peer disconnect f3Qa", "until either side connects again")])(
        disconnect
    )
    command(
        sub,
        "block",
        examples=[("dep2p peer block f3Qa --reason floods", "in every realm of this node")],
        notes="The node also drops messages from this peer that other peers forward. Other nodes are not told about a "
        "block, and a peer that has the secret of an open realm can come back under a new identity.",
    )(block)
    command(sub, "unblock", examples=[("dep2p peer unblock f3Qa", "it may connect again")])(unblock)
    command(sub, "blocked", examples=[("dep2p peer blocked", "one line per peer, with the reason")])(list_blocked)
