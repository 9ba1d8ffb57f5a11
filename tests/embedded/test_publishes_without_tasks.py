"""A node answers a program's lone publish without a task, unless it must wait."""

import anyio
import pytest

from dep2p import Limits, NoPeersSubscribedError, RateLimitedError
from dep2p.node.messaging.handlers import RequestWork
from dep2p.node.messaging.worker_pool import Workers
from dep2p.testing.memory_realm import MemoryRealm


def test_a_lone_publish_and_its_refusal_need_no_worker(run, monkeypatch):
    async def main():
        realm = MemoryRealm()
        async with realm.client() as reader, realm.client() as client, reader.subscribe("news") as messages:
            await client.publish("news", b"first", on_no_peers="queue")
            await anext(messages)
            peer, started, start = await reader.peer_id(), [], Workers.start
            monkeypatch.setattr(Workers, "start", lambda pool, work: started.append(work) or start(pool, work))
            result = await client.publish("news", b"second", headers={"unit": "words"})
            with pytest.raises(NoPeersSubscribedError):
                await client.publish("unread", b"")
            # The two nodes may still be answering each other's own requests.
            calls = [work for work in started if not isinstance(work, RequestWork)]
            assert (result.sent_to, calls) == ((peer,), [])
            message = await anext(messages)
            assert (message.id, message.body, message.headers["unit"]) == (result.id, b"second", "words")

    run(main)


def test_the_rate_limit_still_delays_or_refuses(run):
    async def main():
        limits = Limits(pubsub_publish_per_s=0.001, pubsub_publish_burst=1)
        async with MemoryRealm().client(limits=limits) as client:
            await client.publish("news", b"", on_no_peers="ok")
            with pytest.raises(RateLimitedError):
                await client.publish("news", b"", on_no_peers="ok", wait=False)
            with pytest.raises(TimeoutError), anyio.fail_after(0.05):
                await client.publish("news", b"", on_no_peers="ok")

    run(main)


def test_a_loop_of_publishes_does_not_overrun_a_small_buffer_of_the_same_node(run):
    async def main():
        async with MemoryRealm().client() as client, client.subscribe("news", buffer_items=4) as messages:
            for number in range(150):
                await client.publish("news", b"%d" % number)
            assert [int((await anext(messages)).body) for _ in range(150)] == list(range(150))

    run(main)
