"""Foreign wildcards, text for a flag, one text for a list, and a Unix time for a duration."""

import dataclasses
import inspect
import re
import sqlite3
from collections.abc import Sequence
from contextlib import closing, suppress

import pytest

import dep2p
from dep2p import Dep2pError, InviteTerms, MemberTerms, QueueOptions, Realm, RightSet, SealedNames
from dep2p.base.mistake_warnings import warn_once
from dep2p.base.topic_patterns import matches
from dep2p.calls.mqtt_hint import mqtt_filter_hint
from dep2p.client import Client
from dep2p.testing import MemoryNetwork, open_nodes

ADDR = "/ip4/127.0.0.1/tcp/4001"
NOW_S = 1_800_000_000


async def handle(_message):
    return b""


async def entered(block):
    async with block:
        pass


async def then(call, use):
    await use(await call)


@pytest.mark.parametrize(
    ("written", "pattern"),
    [
        ("barn/#", "barn.>"),
        ("barn/+/temp", "barn.*.temp"),
        ("user:*", "user.>"),
        ("user:*:name", "user.*.name"),
        ("barn/*", "barn.>"),
        ("barn/>", "barn.>"),
        ("logs.**", "logs.>"),
    ],
)
def test_the_advice_names_a_pattern_and_topics_that_it_matches(written, pattern):
    quoted, topic, advised = re.findall(r"(?<!\w)'(\S+)'", mqtt_filter_hint(written))
    assert (quoted, advised) == (written, pattern)
    assert matches(advised, topic)


def granting(pattern):
    return MemberTerms(rights=RightSet.parse(f"publish:{pattern}"))


PATTERNS = {
    "subscribe": lambda w, name: entered(w.program.subscribe(name)),
    "on_message": lambda w, name: w.program.on_message(name),
    "join": lambda w, name: then(w.program.join(name), lambda topic: entered(topic.subscribe())),
    "retained": lambda w, name: w.program.retained(name),
    "watch_topic_peers": lambda w, name: entered(w.program.watch_topic_peers(name)),
    "capture": lambda w, name: then(w.program.queues.of(), lambda of: of.create("log", QueueOptions(capture=name))),
    "invite": lambda w, name: then(w.program.governance(), lambda it: it.invite(InviteTerms(member=granting(name)))),
    "admit": lambda w, name: then(w.program.governance(), lambda it: it.admit(w.peer.peer_id, granting(name))),
}
NAMES = {
    "on_request": lambda w, name: w.program.on_request(name),
    "on_notify": lambda w, name: w.program.on_notify(name),
    "on_stream": lambda w, name: w.program.on_stream(name),
    "listen": lambda w, name: entered(w.program.listen(name)),
    "reply": lambda w, name: entered(w.program.reply(name)),
    "accept": lambda w, name: entered(w.program.accept(name)),
    "sessions.serve": lambda w, name: w.program.sessions.serve(name, handle),
    "sessions.accept": lambda w, name: entered(w.program.sessions.accept(name)),
}


@pytest.mark.parametrize(("calls", "wildcard"), [(PATTERNS, "/#"), (NAMES, ".*")], ids=["patterns", "names"])
def test_each_wildcard_that_matches_nothing_gets_one_warning(play, warned, calls, wildcard):
    async def scenario(world):
        await (await world.program.governance()).rotate()  # rights need a list of members
        for label, call in calls.items():
            await call(world, label + wildcard)
            assert len(warned(repr(label + wildcard))) == 1, label

    play(scenario)


@pytest.mark.parametrize("kind", ["topics", "messages", "queues"])
async def test_a_rule_that_seals_nothing_gets_a_warning(autojump_clock, warned, kind):
    async with open_nodes(1, sealed=SealedNames(**{kind: ["hr/#=admin", "fine.>"]})):
        assert warned("write 'hr.>'") and not warned("fine")


@pytest.mark.parametrize("opening", ["embedded"])
def test_a_filter_in_the_rights_of_a_token_gets_a_warning(play, warned):
    async def scenario(world):
        with pytest.raises(Dep2pError, match="data directory"):
            await world.program.admin.create_token("barn", ["publish:barn/#"])

    play(scenario)
    assert warned("write 'barn.>'")


def test_each_text_for_a_flag_or_a_list_is_refused_or_gets_a_warning(play, warned, caplog):
    """These are the calls whose arguments a `Node` does not check by their annotations."""

    async def scenario(world):
        program, message = world.program, (world.peer.peer_id, "name", b"")
        topic, jobs = await program.join("news"), await program.queues.create("jobs")
        for call, arguments, usual, names in [
            (program.request, message, {}, "idempotent"),
            (program.send, message, {"reliable": True}, "reliable wait"),
            (program.publish, ("news", b""), {}, "wait public retain"),
            (topic.publish, (b"",), {"reliable": True}, "wait reliable critical_peers"),
            (jobs.publish, (b"",), {}, "tags"),
            (program.on_request, ("name",), {}, "replace"),
            (program.on_notify, ("name",), {}, "replace"),
            (program.on_stream, ("name",), {}, "replace"),
            (program.on_message, ("news",), {}, "replace public last retained caught_up keep_seat"),
        ]:
            for name in names.split():
                caplog.clear()
                warn_once.cache_clear()
                error = ""
                try:
                    await call(*arguments, **usual | {name: "false"})
                except (ValueError, Dep2pError) as raised:
                    error = str(raised)
                assert warned(name) or f"{name} must be" in error, (call, name)

    play(scenario)


def test_each_flag_of_an_option_class_refuses_text_or_warns(warned):
    names = [
        name for name in dep2p.__all__ if re.search("(Options|Settings|Params|Terms|Limits|Sharing|PubSub)$", name)
    ]
    classes = filter(dataclasses.is_dataclass, (getattr(dep2p, name) for name in names))
    flags = [(cls, field.name) for cls in classes for field in dataclasses.fields(cls) if field.type is bool]
    assert len(flags) > 10
    for cls, name in flags:
        with suppress(dep2p.WrongTypeError):
            cls(**{name: "false"}, **({"capture": "news"} if cls is QueueOptions else {}))
            assert warned(f"{cls.__name__}(): {name}='false'")


def test_text_for_a_flag_of_a_realm_gets_a_warning(warned, tmp_path):
    realm = Realm("team", bytes(32), is_leaf="false")
    realm.invite(leaf="false")
    realm.save(tmp_path / "team.realm", overwrite="false")
    assert len(warned("counts as True")) == 3


@pytest.mark.parametrize(
    "make",
    [
        lambda realm: realm.with_bootstrap(ADDR),
        lambda realm: Realm(realm.name, realm.psk, ADDR),
        lambda realm: Realm.from_invite(realm.invite(ADDR)).realm,
    ],
)
def test_one_address_is_not_split_into_characters(warned, make):
    assert make(Realm.generate("team")).bootstrap == (ADDR,)
    assert warned("takes a list")


def test_one_right_or_tag_is_not_split_into_characters(warned):
    assert RightSet("publish").to_wire() == ["publish"]
    with closing(sqlite3.connect(":memory:")) as database:
        dep2p.create_outbox(database)
        dep2p.publish_in(database, "jobs", b"", tags="urgent")
        assert b"urgent".hex().upper() in "".join(database.iterdump())
    assert len(warned("takes a list")) == 2


def test_a_unix_time_for_a_duration_gets_a_warning(play, warned):
    async def scenario(world):
        for seconds in (3_600, 1e9, float("inf")):
            await world.program.on_message("news", since_s=seconds)
        assert not warned("Unix time")
        await world.program.on_message("news", since_s=NOW_S)
        await world.program.publish("news", b"1", retain=True, expiry_s=NOW_S)

    play(scenario)
    assert [text.split()[0] for text in warned("Unix time")] == ["since_s", "expiry_s"]


@pytest.mark.parametrize("opener", [dep2p.Node.open, Client.embedded])
async def test_the_slips_of_an_opening_are_refused_or_get_a_warning(autojump_clock, warned, opener):
    for name, parameter in inspect.signature(dep2p.Node.open).parameters.items():
        host = MemoryNetwork().host()
        if name == "public_pubsub":
            with pytest.raises(TypeError, match="must be True, False or"):
                await entered(opener(host=host, identity=host.identity, public_pubsub="false"))
        elif parameter.default is False and (opener, name) != (Client.embedded, "trace"):
            await entered(opener(host=host, identity=host.identity, **{name: "false"}))
            assert warned(f"{name}='false'")
        elif parameter.annotation == Sequence[str]:
            with pytest.raises(TypeError, match=f"{name} .* a list"):
                await entered(opener(host=host, identity=host.identity, **{name: ADDR}))


def test_one_critical_peer_is_not_split_into_characters(play, warned):
    async def scenario(world):
        topic = await world.program.join("news")
        topic.critical_peers = world.peer.peer_id
        assert topic.critical_peers == (world.peer.peer_id,)

    play(scenario)
    assert warned("critical_peers takes a list")
