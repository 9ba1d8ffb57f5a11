"""Queue publishes that a token sends together are checked as if each came alone."""

import trio
from msgspec import msgpack

from dep2p.control.link import QueuePublishOp
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.wire.frame import FrameType, encode_frame
from tests.node.realm.rights.matrix.ways import LinkWay
from tests.node.realm.rights.matrix.world import CAPTURING, PLAIN, REALM, open_world


async def test_no_publish_passes_on_the_right_of_its_neighbour(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        way = LinkWay(world)
        await way.become(RightSet.parse("queue-publish:shop.>"))
        await way.ask(QueuePublishOp(PLAIN, b"loads the operation", realm=REALM))
        ops = [
            QueuePublishOp(queue, b"joined", realm=REALM, peer=peer)
            for peer in (None, world.far.peer_id)
            for queue in (PLAIN, CAPTURING, PLAIN, "other")
            for _ in range(3)
        ]
        calls = dict(enumerate(ops, 100))
        way._link.feed(b"".join(encode_frame(FrameType.REQUEST, msgpack.encode(calls[n]), req_id=n) for n in calls))
        await trio.sleep(5)
        statuses = {each.req_id: msgpack.decode(each.payload).get("status", 200) for each in way._frames}
        assert [statuses[number] for number in calls] == [200 if op.queue == PLAIN else 403 for op in ops]
        assert world.control.counts["token_denied"] == 12
        for is_far in False, True:
            for queue, count in (PLAIN, 6), (CAPTURING, 0):
                found = await world.broker(is_far).peek(queue, "c", count=100)
                assert [each.body for each in found].count(b"joined") == count
