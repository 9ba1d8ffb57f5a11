"""Gossip uses only verified connections, and drops what it has read from one that is no longer verified."""

from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from dep2p import Limits, Realm
from dep2p.errors import ErrorCode
from dep2p.node.pubsub.peer_link import InboundStream
from dep2p.node.pubsub.peers import RealmNeighbours
from dep2p.node.realm.member_links import MemberLinks
from dep2p.protocols.realm.messages import RECORDS_PER_TURN, encode_records
from dep2p.protocols.wire.frame import FrameDecoder, decode_error, encode_error
from dep2p.testing import MemoryNetwork, open_nodes


async def test_a_connected_stranger_is_no_neighbour(autojump_clock):
    network = MemoryNetwork()
    async with open_nodes(2, network=network) as (node, member):
        stranger = network.host()
        await stranger.dial(node.peer_id, node.listen_addrs())
        assert node.host.connections(stranger.peer_id)
        neighbours, reported = RealmNeighbours(node.host, node.membership()), []
        stop_watching = neighbours.watch(reported.append, reported.remove)
        stop_watching()
        assert {each.peer for each in reported} == {member.peer_id}
        assert neighbours.connection(member.peer_id) in reported
        assert neighbours.connection(stranger.peer_id) is None


@pytest.mark.parametrize("resume", [InboundStream.process, lambda stream: stream.take_turn(1)], ids=["at once", "turn"])
def test_each_waiting_rpc_needs_a_verified_connection(resume):
    owner, stream = Mock(is_held=True, held_peers=(), counters=Counter()), Mock()
    owner.wire.series_codec = None
    owner.wire.decoder().feed = bytes.split
    owner.receive.return_value = 0
    owner.neighbours.is_admitted = lambda _connection: not owner.receive.called
    inbound = InboundStream(owner, stream)
    inbound.start()
    on_data, _on_end = stream.set_receiver.call_args.args
    on_data(b"first second")
    owner.is_held = False
    resume(inbound)
    assert [call.args[1] for call in owner.receive.call_args_list] == [b"first"]
    assert owner.counters["streams_refused_not_member"] == 1


@pytest.mark.parametrize(
    ("count", "tail"),
    [(RECORDS_PER_TURN + 1, b""), (1, encode_error(ErrorCode.NOT_MEMBER, "unknown"))],
    ids=["the rest of a message", "an error"],
)
async def test_a_members_stream_ends_with_the_membership_within_one_read(autojump_clock, count, tail):
    owner = Mock()
    owner.link_message.return_value = []
    owner.is_verified = lambda _connection: not owner.link_message.called
    data = b"".join(encode_records([b"record"] * count)) + tail
    stream = Mock(read=AsyncMock(side_effect=[data, b""]), close=AsyncMock())
    await MemberLinks(Realm.generate("test").realm_id, Limits(), Counter(), owner).serve(stream)
    assert owner.link_message.call_count == 1 and not owner.link_refused.called
    (answer,) = FrameDecoder(1_000).feed(*stream.write_nowait.call_args.args)
    assert decode_error(answer.payload)[0] == ErrorCode.NOT_MEMBER
