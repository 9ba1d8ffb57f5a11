"""The methods of the client of release 0.1.0 work with a daemon of today."""

import json

import pytest
import trio

from dep2p import Node, Realm
from dep2p.client import Client, ControlError

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("ignore:.* is deprecated. use :DeprecationWarning")]


@pytest.fixture
async def client(data_dir):
    async with Client.open(data_dir=data_dir) as opened:
        yield opened


async def stream_of(*bodies):
    for body in bodies:
        yield body


async def test_a_send_that_does_not_say_reliable_waits_for_its_handler(client):
    me = await client.peer_id()
    async with client.deliveries() as statuses:
        with pytest.warns(DeprecationWarning, match="reliable=True"):
            sent = await client.send(me, "orders", data=b"7", when_full="error", wait_s=0.01)
        status = await anext(statuses)
        assert (status.id, status.realm) == (sent.id, "team")
    assert [item["id"] for item in (await client.outbox())["items"]] == [sent.id]
    with pytest.raises(ControlError):
        await client.drop_from_outbox()
    async with client.listen("orders") as orders:
        assert (await anext(orders)).data == b"7"
    assert await client.flush_outbox(wait_s=60) == 0
    assert await client.drop_from_outbox(everything=True) == 0


async def test_the_daemon_and_its_realms_as_dictionaries(client, tmp_path):
    assert (await client.status())["realms"][0]["name"] == (await client.realms())[0]["name"] == "team"
    assert "limits" in (await client.config())["values"]
    assert "handshake_failures_per_address_per_min" in json.dumps(await client.limits())
    assert (await client.realm_join(realm_file=Realm.generate("other").to_file_bytes()))["name"] == "other"
    invite = await client.realm_invite("other")
    assert await client.realm_members("other") == []
    await client.realm_leave("other")
    assert (await client.realm_join(invite=invite))["name"] == "other"
    await client.realm_leave("other")
    assert (await client.trace_start(tmp_path))["is_on"] and (await client.trace_status())["is_on"]
    assert not (await client.trace_stop())["is_on"]
    assert "realm_join" not in dir(client)


async def test_peers(client):
    async with Node.open(Realm.generate("elsewhere"), port_mapping="off") as node:
        assert (await client.peer_connect(node.listen_addrs()[0]))["peer"] == node.peer_id
        assert [each["peer"] for each in await client.peers()] == [node.peer_id]
        assert len(await client.peer_ping(node.peer_id, 2)) == 2
        await client.peer_disconnect(node.peer_id)


async def test_requests_and_topics(client):
    async def answer(requests):
        request = await anext(requests)
        assert request.id and 0 < request.deadline_ms <= 60_000
        await request.respond(data=request.data)

    me = await client.peer_id()
    async with client.reply("echo") as requests, trio.open_nursery() as nursery:
        nursery.start_soon(answer, requests)
        assert await client.request(me, "echo", data=b"x", timeout_s=60) == b"x"
    assert await client.broadcast("echo", b"x") == {}
    async with client.subscribe("chat") as messages:
        assert (await client.publish_many("chat", stream_of(b"a"), on_no_peers="ok")).messages == 1
        assert (await anext(messages)).data == b"a"
        assert (await client.topic("chat"))["joined"]
        assert "chat" in [each["topic"] for each in await client.topics()]
        published = await client.publish_reliably("chat", data=b"b", critical_peers=[me], wait_s=0)
        assert published.id == (await anext(messages)).id.hex()


async def test_the_life_of_a_queue(client):
    team = {"realm": "team"}
    assert (await client.queue_create("jobs", options={"max_attempts": 9}, **team))["options"]["max_attempts"] == 9
    first = await client.queue_put("jobs", b"a", key="k", defer_s=0, **team)
    async with client.queue_consume("jobs", "w", **team) as messages:
        message = await anext(messages)
        assert (message.id, message.data, message.key) == (first, b"a", "k")
        assert 0 < await message.touch() <= (await client.queue("jobs", **team))["options"]["msg_timeout_s"]
        assert not (await client.queue_consumers("jobs", "w", **team))["exclusive"]
        await messages.settle(first, {"do": "reject", "reason": "bad"})
    assert [each["data"] for each in await client.queue_dead("jobs", "w", **team)] == ["YQ=="]
    assert await client.queue_dead_replay("jobs", "w", **team) == 1
    assert await client.queue_dead_remove("jobs", "w", **team) == 0
    (received,) = await client.queue_receive("jobs", "w", **team)
    assert received.data == b"a"
    assert await client.queue_change_invisible("jobs", "w", received.handle, 100, **team) > 60
    assert await client.queue_ack("jobs", "w", [received.handle], **team) == []
    assert (await client.queue_put_many("jobs", stream_of(b"b", b"c"), **team)).messages == 2
    assert [each["data"] for each in await client.queue_peek("jobs", channel="w", count=1, **team)] == ["Yg=="]
    async with client.queue_export("jobs", **team) as exported:
        assert [each["data"] async for each in exported][-2:] == ["Yg==", "Yw=="]
    await client.queue_pause("jobs", **team)
    assert [each["is_paused"] for each in await client.queues(**team)] == [True]
    await client.queue_resume("jobs", **team)
    assert await client.queue_empty("jobs", channel="w", **team) == 2
    assert (await client.queue_locks("jobs", "w", **team))["locks"] == []
    count = len((await client.queue_route("jobs", **team))["partitions"])
    assert (await client.queue_expand("jobs", count + 1, **team))["added"] == [count + 1]
    await client.queue_channel_delete("jobs", "w", **team)
    await client.queue_delete("jobs", **team)
    assert await client.queues(**team) == []


async def test_sessions_by_events_and_ids(client):
    async def serve(events):
        opened = await anext(events)
        await client.push_session(opened.session, opened.data)
        asked = await anext(events)
        await client.respond_session(asked.session, asked.request_id, asked.data * 2)
        assert await client.push_all_sessions("feed", b"all") == (1, [])
        await client.end_session(opened.session)

    async with client.serve_sessions("feed") as events, trio.open_nursery() as nursery:
        nursery.start_soon(serve, events)
        async with client.open_session(await client.peer_id(), "feed", b"hello") as session:
            push = await anext(session)
            assert push.data == b"hello" and push.token
            assert "feed" in [each["name"] for each in await client.sessions()]
            assert await session.request(b"ab") == b"abab"
            assert [each.data async for each in session] == [b"all"]
