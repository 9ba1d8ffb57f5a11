"""A group's plain messages are handled once while its workers restart, although records are held back."""

from collections import Counter

import pytest
import trio

from dep2p import Node, Realm, TopicMessage
from dep2p.testing import MemoryNetwork, open_nodes

TOPICS = ["mail", "sms", "thumbnails", "invoices", "exports", "webhooks"]


class Jobs:
    def __init__(self):
        self.handled, self.sent = Counter(), []

    async def work(self, node, topic, task_status=trio.TASK_STATUS_IGNORED):
        with trio.CancelScope() as scope:
            async with node.subscribe(topic, group="workers") as messages:
                task_status.started(scope)
                async for message in messages:
                    if isinstance(message, TopicMessage):
                        self.handled[message.body] += 1

    async def publish(self, node, topics, seconds):
        """Publish 20 messages a second on each topic, and wait for the last."""
        for _ in range(20 * seconds):
            for topic in topics:
                self.sent.append(str(len(self.sent)).encode())
                await node.publish(topic, self.sent[-1])
            await trio.sleep(0.05)
        await trio.sleep(2)

    def times_handled(self):
        return Counter(self.handled[each] for each in self.sent)


async def test_a_rolling_restart_of_six_workers_costs_only_the_time_that_news_needs(autojump_clock):
    async def deploy():
        for topic in TOPICS:
            await trio.sleep(0.5)
            workers[topic].cancel()
            await trio.sleep(0.7)
            await tasks.start(jobs.work, deployed, topic)

    jobs, network = Jobs(), MemoryNetwork(latency_s=0.01)
    async with open_nodes(3, network=network) as (steady, deployed, shop), trio.open_nursery() as tasks:
        workers = {}
        for topic in TOPICS:
            await tasks.start(jobs.work, steady, topic)
            workers[topic] = await tasks.start(jobs.work, deployed, topic)
            await deployed.join(topic)  # as a daemon stays in a topic between two workers
        await trio.sleep(60)
        tasks.start_soon(deploy)
        await jobs.publish(shop, TOPICS, 15)
        tasks.cancel_scope.cancel()
    assert len(jobs.sent) - jobs.times_handled()[1] <= 2 * len(TOPICS)


async def test_a_worker_whose_node_drains_slowly_leaves_its_share_to_the_others(autojump_clock):
    async def export(_request):
        await trio.sleep(9)
        return b"done"

    async def replace():
        await trio.sleep(2)
        host = network.host()
        async with Node.open(realm, host=host, identity=host.identity, bootstrap=desk.listen_addrs()) as new:
            await jobs.work(new, "renders")

    jobs, network, realm = Jobs(), MemoryNetwork(latency_s=0.005), Realm.generate("farm")
    async with open_nodes(3, realm=realm, network=network) as (steady, stopping, desk), trio.open_nursery() as tasks:
        stopping.on_request("export")(export)
        for node in (steady, stopping):
            await tasks.start(jobs.work, node, "renders")
        await trio.sleep(30)
        tasks.start_soon(desk.request, stopping.peer_id, "export", b"")
        await trio.sleep(0.5)
        tasks.start_soon(stopping.drain)
        tasks.start_soon(replace)
        await jobs.publish(desk, ["renders"], 8)
        tasks.cancel_scope.cancel()
    assert jobs.times_handled()[0] == 0


@pytest.mark.parametrize("joins_after_s", [-0.2, 0.2])
async def test_a_worker_that_joins_around_its_nodes_drain_is_left_no_share(autojump_clock, joins_after_s):
    async def export(_request):
        await trio.sleep(9)
        return b"done"

    async def after(seconds, function, *arguments):
        await trio.sleep(seconds)
        await function(*arguments)

    jobs, network = Jobs(), MemoryNetwork(latency_s=0.005)
    async with open_nodes(3, network=network) as (steady, stopping, desk), trio.open_nursery() as tasks:
        stopping.on_request("export")(export)
        await tasks.start(jobs.work, steady, "renders")
        await stopping.join("renders")
        await trio.sleep(60)
        for topic in TOPICS if joins_after_s < 0 else ():  # so that its next record is held back
            await tasks.start(jobs.work, stopping, topic)
            await trio.sleep(0.2)
        tasks.start_soon(desk.request, stopping.peer_id, "export", b"")
        tasks.start_soon(after, 1, stopping.drain)
        tasks.start_soon(after, 1 + joins_after_s, jobs.work, stopping, "renders")
        await jobs.publish(desk, ["renders"], 8)
        tasks.cancel_scope.cancel()
    assert jobs.times_handled()[0] == 0
