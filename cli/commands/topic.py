"""``dep2p topic``: the topics that this node is in, and their other peers."""

import sys
from typing import Annotated, Literal

import typer

from dep2p.cli.commands.publish import PublicOption, TopicArgument
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.names import name_or_id
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.render import table
from dep2p.errors.outside_text import printable
lazy from dep2p.client import Client
lazy from dep2p.control.replies import TopicPeers


def list_topics(run: Invocation) -> None:
    """List the topics that this node has joined."""
    topics = run.with_calls(lambda client: client.topics())
    if run.json:
        run.emit({"topics": topics})
    elif not topics:
        run.say("no topics joined on this node; `dep2p subscribe TOPIC` joins one")
        run.say("to see whether other members subscribe to a topic: dep2p topic peers TOPIC")
    else:
        rows = [
            [
                printable(topic.topic),
                "(public)" if topic.realm is None else printable(topic.realm),
                *map(str, (topic.peers, topic.mesh, topic.subscriptions, topic.buffered_items)),
            ]
            for topic in topics
        ]
        run.print(table(["TOPIC", "REALM", "PEERS", "MESH", "READERS", "WAITING"], rows, right=[2, 3, 4, 5]))


def _look(run: Invocation, topic: str, realm: str | None, public: bool) -> "TopicPeers":
    return run.with_calls(lambda client: client.topic_peers(topic, realm=realm, public=public))


def _print_peers(run: Invocation, found: "TopicPeers", name: Literal["peers", "mesh"], none: str) -> None:
    peers = found.peers if name == "peers" else found.mesh
    if run.json:
        run.emit({"topic": found.topic, "joined": found.joined, name: peers})
    elif peers:
        run.print("\n".join(map(name_or_id, peers) if sys.stdout.isatty() else peers))
    else:
        run.say(none)


def peers(
    run: Invocation,
    topic: TopicArgument,
    watch: Annotated[
        bool, typer.Option("--watch", description="Keep running, and print + or - for each peer that comes or goes.")
    ] = False,
    realm: RealmOption = None,
    public: PublicOption = False,
) -> None:
    """Print the connected peers that are subscribed to a topic."""
    if watch:
        run.with_client(lambda client: _watch_peers(run, client, topic, realm, public))
    else:
        _print_peers(run, _look(run, topic, realm, public), "peers", "no connected peer is subscribed")


async def _watch_peers(run: Invocation, client: "Client", topic: str, realm: str | None, public: bool) -> None:
    before: frozenset[str] = frozenset()
    async with client.watch_topic_peers(topic, realm=realm, public=public) as changes:
        run.say(f"waiting for the peers of {topic!r} to change; press Ctrl-C to stop")
        async for now in changes:
            if run.json:
                run.emit({"topic": topic, "peers": sorted(now)})
            else:
                for peer in sorted(before ^ now):
                    run.print(f"{'-' if peer in before else '+'} {name_or_id(peer) if sys.stdout.isatty() else peer}")
            before = now


def mesh(run: Invocation, topic: TopicArgument, realm: RealmOption = None, public: PublicOption = False) -> None:
    """Print the peers with which this node exchanges every message of a topic."""
    _print_peers(run, _look(run, topic, realm, public), "mesh", "no peer is in the mesh")


def scores(run: Invocation, topic: TopicArgument, realm: RealmOption = None, public: PublicOption = False) -> None:
    """Print the scores of the subscribed peers, highest first."""
    found = _look(run, topic, realm, public)
    known = sorted(found.scores.items(), key=lambda item: (-item[1], item[0]))
    if run.json:
        run.emit({"topic": found.topic, "joined": found.joined, "scores": dict(known)})
    elif known:
        in_mesh = set(found.mesh)
        rows = [[name_or_id(peer), f"{score:.3f}", "yes" if peer in in_mesh else "no"] for peer, score in known]
        run.print(table(["PEER", "SCORE", "MESH"], rows, right=[1]))
    else:
        run.say("no connected peer is subscribed")


def register(app: typer.Typer) -> None:
    """Add the ``topic`` group."""
    topic = group(app, "topic", "Inspect publish/subscribe topics.")
    command(topic, "ls", examples=[("dep2p topic ls", "with counts of peers, mesh and readers")])(list_topics)
    command(
        topic,
        "peers",
        examples=[("dep2p topic peers chat", "one per line: names in a terminal, full ids in a pipe")],
        notes="This also works for a topic that this node has not joined. Only direct neighbours are known: others in "
        "the realm "
        "may be subscribed as well, and get the messages through them.",
    )(peers)
    command(
        topic, "mesh", examples=[("dep2p topic mesh chat", "one per line: names in a terminal, full ids in a pipe")]
    )(mesh)
    command(
        topic,
        "scores",
        examples=[("dep2p topic scores chat", "a peer below 0 is pruned from the mesh")],
        notes="docs/design/pubsub.md explains how scores rise and fall.",
    )(scores)
