"""Programs that leave their socket full: those that hang, and those that block their event loop for each message."""

import asyncio
import socket

import pytest

from dep2p.client import Client, FeedInterrupted
from dep2p.control.link import RouteOp
from dep2p.daemon.bounds import ControlBounds
from dep2p.protocols.control_link.opening import HEARTBEAT_ID
from dep2p.protocols.wire.frame import FrameType, encode_frame
from tests.daemon.api.harness import serving
from tests.daemon.api.link_setup import call, linked

IMPATIENT = ControlBounds(write_stall_timeout_s=0.2)


def flood(served, topics):
    """Send more than a socket holds, and wait for the eviction."""
    served.wait_until(
        lambda: sum(served.control.subscriptions.by_kind().values()) == len(topics), "they have subscribed"
    )
    with served.time_stopped():
        for topic in topics:
            for _ in range(20):
                served.do(served.node.pubsub().deliver, bytes(100_000), 1, topic)
    served.wait_until(lambda: served.control.counts["feeds_evicted"] == len(topics), "the eviction is counted")


def test_a_link_that_is_not_read_is_reported_with_its_feeds(caplog):
    with serving(IMPATIENT) as served, linked(served) as link:
        link.send(*(call(number, RouteOp("GET", f"/v1/topics/t{number}/messages")) for number in range(1, 6)))
        flood(served, [f"t{number}" for number in range(1, 6)])
    assert "has not read on for 0.2 s, so the daemon has ended its feed /v1/topics/t1/messages" in caplog.text


def test_an_http_reader_that_does_not_read_is_reported(caplog):
    with serving(IMPATIENT) as served, socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(served.socket))
        connection.sendall(b"GET /v1/topics/t/messages?buffer=99 HTTP/1.1\r\nhost: dep2p\r\nuser-agent: curl\r\n\r\n")
        flood(served, ["t"])
    assert "the program curl has not read on for 0.2 s, so the daemon has ended its feed /v1/topics/t/messages:" in (
        caplog.text
    )


@pytest.mark.parametrize(("blocked_s", "words"), [(601, "was blocked for over 600 s"), (0, "disconnected during")])
def test_a_program_that_was_blocked_is_told_why_its_link_has_ended(blocked_s, words):
    async def main():
        async with Client.open(socket=served.socket) as client, client.subscribe("t") as messages:
            link, now = client._transport._link, asyncio.get_running_loop().time()
            link.time, link.heard_s = lambda: now, now - blocked_s
            link.on_data(encode_frame(FrameType.ACK, bytes(4), req_id=HEARTBEAT_ID))
            link.on_data(b"")
            return await anext(messages)

    with serving() as served:
        interrupted = asyncio.run(main())
    assert isinstance(interrupted, FeedInterrupted) and words in interrupted.reason


def test_a_loop_that_blocks_on_each_message_of_a_batch_still_reads_its_socket():
    async def main():
        async with Client.open(socket=served.socket) as client, client.subscribe("t") as messages:
            served.do(lambda: [served.node.pubsub().deliver(b"row", 1, "t") for _ in range(10)])
            while not messages._inbox.ready:
                await anext(messages)
            turns = []
            asyncio.get_running_loop().call_soon(turns.append, "the loop has run")
            messages._feed.raw.progress.due_at_s -= 6
            client._transport._link.heard_s -= 6
            await anext(messages)
            return list(turns)

    with serving() as served:
        assert asyncio.run(main()) == ["the loop has run"]
