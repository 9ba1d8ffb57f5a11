"""Look-ups that a node answers, its registration with an nsqlookupd, and /config."""

import json
from functools import partial

import httpx
import pytest
import trio
import trio.testing

from dep2p.daemon.nsq import lookupd
from dep2p.daemon.nsq.directory import RealmDirectory
from dep2p.daemon.nsq.http import NsqHttp
from dep2p.daemon.nsq.server import NsqServer
from dep2p.errors import ProtocolError
from dep2p.node.node import Node
from dep2p.protocols.nsq.lookup import NsqAddress, decode_listing
from dep2p.protocols.rights.member_rights import EqualMembers
from dep2p.protocols.rights.right_set import RightSet
from dep2p.testing import open_nodes
from dep2p.types import PeerId
from tests.daemon.nsq.http_setup import serving
from tests.node.realm.rights.certificates import certify


async def expect(stream: trio.SocketStream, *lines: str) -> None:
    for line in lines:
        while (got := bytes(await stream.receive_some())) == b"PING\n":
            await stream.send_all(b"\0\0\0\2OK")
        assert got.decode() == f"{line}\n"
        await stream.send_all(b"\0\0\0\2OK")


@pytest.mark.real
async def test_an_nsqlookupd_learns_each_change_and_everything_after_its_restart() -> None:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]

    async def accepted() -> trio.SocketStream:
        stream = await listener.accept()
        assert (await stream.receive_some()).startswith(b"  V1IDENTIFY\n")
        await stream.send_all(b"\0\0\0\2{}")
        return stream

    async with listener, serving() as http, trio.open_nursery() as nursery:
        await nursery.start(http.world.server.run)
        await http.post("/topic/create?topic=t")
        setting = "/config/nsqlookupd_tcp_addresses"
        assert (await http.client.put(setting, json=[f"127.0.0.1:{port}"])).json() == [f"127.0.0.1:{port}"]
        async with await accepted() as stream:
            await expect(stream, "REGISTER t")
            await http.post("/channel/create?topic=t&channel=c")
            await expect(stream, "REGISTER t c")
        async with await accepted() as stream:
            await expect(stream, "REGISTER t", "REGISTER t c")
            await http.post("/topic/delete?topic=t")
            await expect(stream, "UNREGISTER t c", "UNREGISTER t")
            assert http.world.server.status().lookupd == {f"127.0.0.1:{port}": ""}
        await http.client.put(setting, json=[])
        assert http.world.server.status().lookupd == {}
        nursery.cancel_scope.cancel()


async def test_config_refuses_what_nsqd_refuses() -> None:
    async with serving() as http:
        assert (await http.get("/config/max_rdy_count")).json() == 2_500
        assert (await http.get("/config/tls_key")).json() == {"message": "INVALID_OPTION"}
        for name, body, text in (
            ("max_rdy_count", b"1", "INVALID_OPTION"),
            ("log_level", b"loud", "INVALID_VALUE"),
            ("nsqlookupd_tcp_addresses", b'["no port"]', "INVALID_VALUE"),
            ("nsqlookupd_tcp_addresses", b"[" * 5_000, "INVALID_VALUE"),
        ):
            assert (await http.client.put(f"/config/{name}", content=body)).json() == {"message": text}


@pytest.mark.parametrize(("host", "topic"), [("a/b?", "t"), ("a\n", "t"), ("a", "<script>")])
def test_a_members_listing_is_checked(host: str, topic: str) -> None:
    def listing(host: str, topic: str) -> bytes:
        address = {"broadcast_address": host, "hostname": "h", "tcp_port": 1, "http_port": 2}
        return json.dumps({"address": address, "topics": {topic: ["c"]}}).encode()

    assert decode_listing(listing("a", "t")).topics == {"t": ("c",)}
    with pytest.raises(ProtocolError):
        decode_listing(listing(host, topic))


class MemberServer(NsqServer):
    """The server of a node in memory, with an address and no socket."""

    def __init__(self, node: Node, realm: str, host: str) -> None:
        super().__init__(node.queues.ownership, lambda: str(node.realm("test").realm_id))
        self.directory = RealmDirectory(node, realm, self.counts)
        self._host = host

    @property
    def address(self) -> NsqAddress:
        return NsqAddress(broadcast_address=self._host, hostname=self._host, tcp_port=4150, http_port=4151)


async def test_a_node_answers_for_the_members_of_its_realm(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes(4) as (ann, bob, foreign, _without_nsq), trio.open_nursery() as nursery:
        here, there = MemberServer(ann, "test", "ann"), MemberServer(bob, "test", "bob")
        for server in (here, there, MemberServer(foreign, "another", "foreign")):
            await nursery.start(server.run)
        await bob.queues.create("private")
        await bob.queues.of().create("t")
        for channel in ("mail", "audit"):
            await bob.queues.of().create_channel("t", channel)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(NsqHttp(here)), base_url="http://localhost") as web:

            async def hosts(path: str) -> list[str]:
                return [each["broadcast_address"] for each in (await web.get(path)).json()["producers"]]

            assert await hosts("/nodes") == ["ann", "bob"]
            assert await hosts("/lookup?topic=t") == ["bob"]
            assert (await web.get("/topics")).json() == {"topics": ["t"]}
            assert (await web.get("/lookup?topic=private")).status_code == 404
            await web.post("/pub?topic=t", content=b"x")
            channels = (await ann.queues.of().info("t")).channels
            assert {each.name: each.ready for each in channels} == {"mail": 1, "audit": 1}
            assert await hosts("/lookup?topic=t") == ["ann", "bob"]
            await there.stop()
            await trio.sleep(3)
            assert await hosts("/lookup?topic=t") == ["ann"]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("of_requester", "of_host", "listed"),
    [("observe", "queue-host:a", [["a"]]), ("observe", "subscribe", []), ("subscribe", "queue-host", [])],
)
async def test_listings_follow_the_rights_of_both_members(
    autojump_clock: trio.testing.MockClock, of_requester: str, of_host: str, listed: list[list[str]]
) -> None:
    async with open_nodes(2) as (requester, host), trio.open_nursery() as nursery:

        class Certified(EqualMembers):
            def rights_of(self, peer: PeerId, /) -> RightSet:
                return RightSet.parse(of_requester if peer == requester.peer_id else of_host)

        await nursery.start(MemberServer(host, "test", "host").run)
        for name in ("a", "b"):
            await host.queues.of().create(name)
        for node in (requester, host):
            node.membership("test").rights.source = Certified()
        _own, *others = await MemberServer(requester, "test", "requester").listings()
        assert [list(each.topics) for each in others] == listed
        nursery.cancel_scope.cancel()


async def test_no_member_is_listed_without_the_right_to_host_queues(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes(3) as (requester, *hosts), trio.open_nursery() as nursery:
        for each in hosts:
            await nursery.start(MemberServer(each, "test", "host").run)
            certify(each, "subscribe", at=[requester])
        _own, *others = await MemberServer(requester, "test", "requester").listings()
        assert others == []
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("status", "channels"), [(200, ["mail"]), (500, [])])
async def test_a_chunked_list_of_channels_counts_only_with_a_good_status(status, channels):
    async def answer(stream):
        await stream.receive_some()
        body = b'{"channels":["mail"]}'
        head = b"HTTP/1.1 %d X\r\nTransfer-Encoding: chunked\r\n\r\n" % status
        await stream.send_all(head + b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))

    async with trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
        asking = lookupd._get("127.0.0.1", listener.socket.getsockname()[1], "/channels?topic=a")
        if channels:
            assert json.loads(await asking)["channels"] == channels
        else:
            with pytest.raises(ProtocolError, match="status 500"):
                await asking
        nursery.cancel_scope.cancel()
