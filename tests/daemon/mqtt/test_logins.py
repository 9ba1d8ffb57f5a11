"""Devices keep the logins and rules that they had with Mosquitto, and operators see them."""

import hashlib
import logging
from base64 import b64encode

import pytest
import trio

from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.api.monitor.drops import drop_findings
from dep2p.daemon.mqtt.logins import MqttLogins
from dep2p.daemon.recent_counts import CountKey, Rise
from dep2p.daemon.tokens import TokenTable
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.acl import AclFile
from dep2p.protocols.mqtt.topics import native_name
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightKind
from tests.daemon.mqtt.logins_setup import HA, PLUG, password_line
from tests.daemon.mqtt.world import PERSISTENT, open_sites, packet, string

ACL = "pattern home/%c/#\nuser ha\ntopic #\ntopic deny home/+/secret\n"


@pytest.fixture
def files(tmp_path):
    (tmp_path / "passwords").write_text(password_line("ha") + password_line("plug"))
    (tmp_path / "acl").write_text(ACL)
    return {"password_file": str(tmp_path / "passwords"), "acl_file": str(tmp_path / "acl")}


async def test_each_login_is_checked_and_logged_without_its_password(autojump_clock, files, caplog):
    caplog.set_level(logging.INFO)
    async with open_sites(**files) as (site,):
        tries = [HA, {}, HA | {"password": "hunter2"}, HA | {"user": "no\nbody"}]
        assert [(await site.connect("id", **each)).reason for each in tries] == [0, 0x87, 0x87, 0x87]
        await trio.sleep(1)
    assert "'id at client:1, user ha' has connected" in caplog.text
    assert r"user no\nbody' got 'NOT_AUTHORIZED'" in caplog.text
    assert "hunter2" not in caplog.text


async def test_a_token_that_has_ended_is_not_logged_as_a_wrong_password(autojump_clock, files, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    async with open_sites(tokens=TokenTable(tmp_path / "tokens"), **files) as (site,):
        _, secret = await site.tokens.create("till", ALL_RIGHTS)
        await site.tokens.revoke("till")
        assert (await site.connect(user="till", password=secret)).reason == 0x87
        await trio.sleep(1)
    assert "revoked or expired" in caplog.text and secret not in caplog.text


@pytest.mark.parametrize(("tries", "findings"), [(3, 0), (20, 1)])
async def test_many_refused_logins_are_a_finding(autojump_clock, files, tries, findings):
    async with open_sites(**files) as (site,):
        for _ in range(tries):
            await (await site.connect(user="nobody", password="pw")).drop()
        rise = Rise(amount=site.server.counts["logins_refused"], minutes=frozenset({0}))
    assert len(list(drop_findings({CountKey("mqtt_logins_refused", ""): rise}))) == findings


async def test_wrong_passwords_slow_down_only_their_user_at_their_host(autojump_clock, files):
    logins = MqttLogins(MqttConfig(**files))
    for _ in range(30):
        assert await logins.user_of("ha", b"old", "a", needs_login=True) is None
    assert (now := trio.current_time()) >= 19
    for user, host in (("plug", "a"), ("ha", "b")):
        assert await logins.user_of(user, b"pw", host, needs_login=True) == user
    assert trio.current_time() == now


@pytest.mark.parametrize("version", [3, 4, 5])
async def test_what_the_acl_denies_is_counted_and_ends_no_connection(autojump_clock, files, version):
    async with open_sites(**files) as (site,):
        ha = await site.subscriber("#", **HA)
        plug = await site.connect("p", version=version, will=("other", b"will"), **PLUG)
        for topic in ("home/q/state", "home/p/secret", "home/p/state"):
            assert await plug.publish(topic, topic.encode(), 2, retain=True) is not None
        await plug.drop()
        assert await ha.payloads() == await (await site.subscriber("#", **HA)).payloads() == [b"home/p/state"]
        assert site.server.counts["publishes_refused"] == 2
        assert await ha.subscribe("$share/g/home/#") == 0x87


@pytest.mark.parametrize("name", ["#", "+", "a/b", "a.b", "*", ">", "{name}", "%c", "%u", "$SYS", "x" * 2000], ids=len)
def test_no_name_widens_a_right(name):
    acl = AclFile("pattern %u/#\npattern %c/#")
    for rights in (acl.rights(name, "id"), acl.rights("user", name)):
        assert not any(rights.allows(RightKind.SUBSCRIBE, native_name(each)) for each in ("a", "a/b/c", "$SYS/x"))


async def test_sessions_follow_the_files_through_restarts_and_edits(autojump_clock, files, tmp_path):
    async with open_sites(**files) as (site,):
        await (await site.subscriber("#", "p", **PLUG, **PERSISTENT)).drop()
        await site.restart()
        ha = await site.connect(**HA)
        for topic in ("home/p/set", "home/q/set"):
            await ha.publish(topic, topic.encode(), 1)
        plug = await site.connect("p", **PLUG, **PERSISTENT)
        assert await plug.payloads() == [b"home/p/set"]
        for text, expected in (("topc", [b"x"]), ("user ha\ntopic #", [])):
            (tmp_path / "acl").write_text(text)
            await trio.sleep(5)
            await ha.publish("home/p/set", b"x", 1)
            assert await plug.payloads() == expected
        assert site.server.counts["login_reloads_failed"]
        (tmp_path / "passwords").write_text(password_line("ha") + password_line("plug", "new"))
        assert await plug.end_reason() == 0x87
        assert await ha.publish("a", b"", 1) == 0


@pytest.mark.parametrize(
    ("key", "line"),
    [
        *(("acl_file", each) for each in ("user", "topic reed a", "topic a/#/b", "topic deny $share/g/a")),
        *(("password_file", each) for each in ("ha:hunter2", "hunter2", password_line("ha")[:-5])),
    ],
)
def test_a_wrong_line_is_named_but_not_quoted(tmp_path, key, line):
    (tmp_path / "file").write_text(f"# comment\r\n{line}", encoding="utf-8-sig")
    with pytest.raises(ConfigError, match="line 2") as caught:
        MqttLogins(MqttConfig(**{key: str(tmp_path / "file")}))
    assert "hunter2" not in str(caught.value)


async def test_mqtt_3_1_has_no_session_flag_and_may_mark_a_repeated_subscribe(autojump_clock):
    async with open_sites() as (site,):
        await (await site.connect("old", version=3, clean=False)).drop()
        client = await site.connect("old", version=3, clean=False)
        await client.send(packet(0x8A, b"\0\1" + string("a") + b"\1"))
        assert (client.connack, await client.read(9, wait_s=5)) == (b"\0\0", (0x90, b"\0\1\1"))
        assert site.server.clients()[0].version == "3.1"


@pytest.mark.parametrize("level", [0x83, 0x84])
async def test_a_bridge_of_mosquitto_gets_no_echo_and_the_retain_flag(autojump_clock, level):
    async with open_sites() as (site,):
        bridge = await site.subscriber("#", "bridge", version=level)
        await bridge.publish("a", b"own", 1)
        await (await site.connect()).publish("a", b"other", 1, retain=True)
        assert [(each.payload, each.retain) for each in await bridge.messages()] == [(b"other", True)]


async def test_sys_topics_come_at_once_and_then_when_they_change(autojump_clock):
    async with open_sites() as (site,):
        client, other = await site.subscriber("$SYS/broker/+/connected"), await site.subscriber("#")
        assert await client.payloads(wait_s=30) == [b"0", b"2"]
        assert not await other.payloads()


@pytest.mark.parametrize("spoil", [lambda file: file.write_text("topc"), lambda file: file.unlink()])
async def test_an_unusable_acl_file_does_not_block_a_users_removal(autojump_clock, files, tmp_path, spoil):
    async with open_sites(**files) as (site,):
        plug = await site.connect("p", **PLUG)
        spoil(tmp_path / "acl")
        (tmp_path / "passwords").write_text(password_line("ha"))
        assert await plug.end_reason() == (await site.connect("p", **PLUG)).reason == 0x87
        assert await (await site.connect(**HA)).publish("home/p/secret", b"", 1) == 0x87


async def test_each_listener_has_its_own_users_and_prefix(autojump_clock, files, tmp_path):
    (tmp_path / "guests").write_text(password_line("ha", "other"))
    guests = {"name": "guests", "address": "127.0.0.1:2", "password_file": str(tmp_path / "guests"), "prefix": "g/"}
    listeners, login = [guests, {"name": "twin", "address": "127.0.0.1:3", **files}], HA | {"password": "other"}
    async with open_sites(**files, prefix="farm/", listeners=listeners) as (site,):
        await (await site.subscriber("#", "id", **HA, **PERSISTENT)).drop()
        assert (await site.connect(stream=site.open("listeners.guests"), **HA)).reason == 0x87
        guest = await site.subscriber("#", "id", stream=site.open("listeners.guests"), options=5, **login, **PERSISTENT)
        await guest.subscribe("$SYS/#")
        await guest.publish("hello", b"", 1)
        assert not guest.has_session
        assert not await guest.messages()
        await site.restart()
        host = await site.connect("id", stream=site.open("listeners.twin"), **HA, **PERSISTENT)
        assert [each.topic for each in await host.messages()] == ["g/hello"]
        for topic in ("private", "g/welcome"):
            await host.publish(topic, b"", 1)
        guest = await site.connect("id", stream=site.open("listeners.guests"), **login, **PERSISTENT)
        assert [each.topic for each in await guest.messages()] == ["welcome"]
        (tmp_path / "guests").write_text("")
        assert await guest.end_reason() == 0x87


async def test_a_password_with_the_older_hash_is_checked_too(autojump_clock, files, tmp_path):
    salt = b"twelve bytes"
    digest = hashlib.sha512(b"pw" + salt).digest()
    (tmp_path / "passwords").write_bytes(b"ha:$6$%b$%b\n" % (b64encode(salt), b64encode(digest)))
    logins = MqttLogins(MqttConfig(**files))
    assert [await logins.user_of("ha", each, "a", needs_login=True) for each in (b"pw", b"PW", b"")] == [
        "ha",
        None,
        None,
    ]


async def test_a_denial_holds_for_each_retained_message_and_each_session(autojump_clock, files):
    async with open_sites(**files) as (site,):
        early = [await site.subscriber("home/#", name, **HA) for name in ("first", "second")]
        plug = await site.connect("p", **PLUG)
        for name in ("a", "secret", "z"):
            await plug.publish(f"home/p/{name}", name.encode(), 1, retain=True)
        for each in (*early, await site.subscriber("home/#", "late", **HA)):
            assert sorted(await each.payloads()) == [b"a", b"z"]
