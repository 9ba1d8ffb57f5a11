"""Who gets a control link to another member's daemon, and what ends it. The matrix tries the rights of its token."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from dep2p import RightSet
from dep2p.config.loader import load_config
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.link.over_realm import CONTROL_STREAM, serve_members
from dep2p.daemon.api.monitor.drops import drop_findings
from dep2p.daemon.http.server import HttpServer
from dep2p.daemon.owner_token import OwnerToken
from dep2p.daemon.recent_counts import CountKey, Rise
from dep2p.protocols.control_link.opening import MEMBER_LINK_PATH, MEMBER_TOKEN_HEADER, HttpAnswer, upgrade_request
from dep2p.testing import open_nodes
from tests.node.realm.rights.matrix.ways import call_asgi

OWNER = "the-token-of-the-site"


@asynccontextmanager
async def two_admins(folder):
    async with (
        open_nodes(2) as nodes,
        open_control(nodes[0], load_config(flags={"node.data_dir": str(folder / "desk")})) as desk,
        open_control(nodes[1], load_config(flags={"node.data_dir": str(folder / "site")})) as site,
    ):
        for each in (desk, site):
            each.config.data_dir.mkdir()
        app = ControlApp(site, OwnerToken(OWNER))
        yield SimpleNamespace(desk=desk, site=site, app=app, turn_off=serve_members(site, app.link_for))


async def open_link(world, token, *headers):
    client, served = trio.testing.memory_stream_pair()
    world.desk.nursery.start_soon(HttpServer(world.desk.bounds).handle, ControlApp(world.desk), served)
    target = f"{MEMBER_LINK_PATH}?member={world.site.node.peer_id}"
    await client.send_all(upgrade_request([("host", "dep2p"), (MEMBER_TOKEN_HEADER, token), *headers], target))
    answer = HttpAnswer()
    while not answer.feed(await client.receive_some()):
        pass
    return answer, client


async def test_an_admin_needs_a_token_of_the_site_and_its_consent(autojump_clock, tmp_path):
    async with two_admins(tmp_path) as world:
        _, local = await world.desk.tokens.create("app", RightSet.parse("stream observe"))
        for token, status in {OWNER: 101, "": 401, OWNER[:-1]: 401, local: 401}.items():
            assert (await open_link(world, token))[0].status == status
        assert world.site.counts["member_logins_refused"] == 3
        assert (await open_link(world, OWNER, ("authorization", f"Bearer {local}")))[0].status == 403
        world.turn_off()
        answer, _ = await open_link(world, OWNER)
        assert answer.status == 403 and b"over_realm" in answer.body


async def test_a_program_with_a_token_cannot_take_the_links_in_place_of_its_daemon(autojump_clock, tmp_path):
    async with two_admins(tmp_path) as world:
        world.turn_off()
        _, token = await world.site.tokens.create("app", RightSet.parse("serve stream"))
        headers = [(b"authorization", f"Bearer {token}".encode())]
        for name, status in {"files": 200, CONTROL_STREAM: 403}.items():
            assert (await call_asgi(world.app, "GET", f"/v1/streams?accept={name}", headers=headers))[0] == status


@pytest.mark.parametrize("cause", ["revoked", "removed", "left", "hung up"])
async def test_a_link_ends_on_both_sides(autojump_clock, tmp_path, cause):
    async with two_admins(tmp_path) as world:
        _, token = await world.site.tokens.create("desk", RightSet.parse("observe"))
        _, client = await open_link(world, token)
        await trio.sleep(1)
        assert world.app.link_api.links
        match cause:
            case "revoked":
                await world.site.tokens.revoke("desk")
            case "removed":
                await world.site.node.governance().remove(world.desk.node.peer_id)
            case "left":
                await world.desk.node.leave_realm("test")
            case _:
                await client.send_eof()
        with trio.fail_after(10):
            async for _ in client:
                pass
        await trio.sleep(1)
        assert not world.app.link_api.links


async def test_an_open_link_holds_up_the_drain_of_neither_node(autojump_clock, tmp_path):
    async with two_admins(tmp_path) as world:
        await open_link(world, OWNER)
        for node in (world.desk.node, world.site.node):
            await node.drain()
            assert not node.counters().get("messaging_drain_abandoned")


async def test_a_member_that_accepts_the_stream_and_stays_silent_is_given_up(autojump_clock, tmp_path):
    async def frozen(_stream):
        await trio.sleep_forever()

    async with two_admins(tmp_path) as world:
        world.turn_off()
        world.site.node.messaging().on_stream(CONTROL_STREAM, frozen)
        with trio.fail_after(120):
            answer, _ = await open_link(world, OWNER)
        assert b"did not answer" in answer.body


async def test_ended_links_leave_their_places_to_new_ones(autojump_clock, tmp_path):
    async with two_admins(tmp_path) as world:
        for _ in range(70):
            answer, client = await open_link(world, OWNER)
            assert answer.status == 101
            await client.aclose()
            await trio.sleep(0.1)


@pytest.mark.parametrize(("refusals", "findings"), [(3, 0), (20, 1)])
def test_many_refused_tokens_are_a_finding(refusals, findings):
    rises = {CountKey("control_member_logins_refused", ""): Rise(amount=refusals, minutes=frozenset({0}))}
    assert len(list(drop_findings(rises))) == findings
