"""Rights with ``{name}``, for members and for tokens."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from dep2p import AccessDeniedError, MemberTerms, RightKind, RightSet
from dep2p.daemon.problems import Problem
from dep2p.daemon.tokens import TokenTable
from dep2p.protocols.rights.captured_topics import lacked_topic_right
from dep2p.testing import open_nodes

DEVICE = RightSet.parse("publish:sensors.{name}.>,subscribe:commands.{name}.>,publish:alarms")


def publishes_as(rights: RightSet) -> list[str]:
    names = ("hall", "hall.door", "lobby", "{name}", "*", "")
    return [name for name in names if rights.allows(RightKind.PUBLISH, f"sensors.{name}.temp")]


@pytest.mark.parametrize("name", ["", "*", ">", "hall.door", "{name}", "hall\n"])
def test_a_name_that_is_no_plain_token_gets_only_the_other_rights(name: str) -> None:
    rights = DEVICE.for_name("lobby").for_name(name)
    assert not publishes_as(rights) and not rights.allows_some(RightKind.SUBSCRIBE)
    assert rights.allows(RightKind.PUBLISH, "alarms")


def test_the_name_is_a_whole_token() -> None:
    with pytest.raises(ValueError, match="whole token"):
        RightSet.parse("publish:{name}-in")


def test_a_device_that_calls_itself_like_a_capturing_queue_does_not_get_its_topics() -> None:
    rights = RightSet.parse("queue-consume:{name}").for_name("readings")
    assert lacked_topic_right(rights, [RightKind.QUEUE_CONSUME], "readings", "sensors.>") is RightKind.SUBSCRIBE


async def test_a_token_has_the_rights_of_its_name_also_after_a_restart(tmp_path: Path) -> None:
    table = TokenTable(tmp_path / "tokens.json")
    token, secret = await table.create("lobby", DEVICE)
    restored = TokenTable(tmp_path / "tokens.json").find(secret.encode())
    assert publishes_as(token.rights) == publishes_as(restored.rights) == ["lobby"]
    with pytest.raises(Problem, match="a dot"):
        await table.create("hall.door", DEVICE)


async def test_the_rights_of_a_member_follow_its_name(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (hub, device):
        await hub.governance().rotate()
        await hub.governance().admit(device.peer_id, MemberTerms(rights=DEVICE))
        assert not publishes_as(hub.membership().rights.of(device.peer_id))
        assert "has no name of its own" in str(hub.realms()[0].problems)
        await hub.governance().admit(device.peer_id, MemberTerms(name="hall"))
        await trio.sleep(5)
        async with hub.subscribe("sensors.>") as readings, device.subscribe("commands.hall.>") as commands:
            await trio.sleep(5)
            with trio.fail_after(60):
                await device.publish("sensors.hall.temp", b"20")
                await hub.publish("commands.hall.valve", b"open")
                assert [(await anext(each)).body for each in (readings, commands)] == [b"20", b"open"]
                await hub.governance().admit("hall", MemberTerms(name="lobby"))
                with pytest.raises(AccessDeniedError, match=r"subscribe:commands\.hall"):
                    await anext(commands)
        with pytest.raises(AccessDeniedError):
            await device.publish("sensors.hall.temp", b"20")
        assert publishes_as(hub.membership().rights.of(device.peer_id)) == ["lobby"]
        admission = hub.membership().admission
        assert admission.core.signer(admission.time()).free_name(hub.peer_id, "hall").startswith("hall-")


async def test_a_name_that_two_admins_gave_at_once_gives_no_rights(autojump_clock: MockClock) -> None:
    async with open_nodes(4) as (ann, bob, first, second):
        await ann.governance().rotate()
        await trio.sleep(5)
        async with trio.open_nursery() as nursery:
            for admin, device in ((ann, first), (bob, second)):
                nursery.start_soon(admin.governance().admit, device.peer_id, MemberTerms(name="lobby", rights=DEVICE))
        await trio.sleep(10)
        rights = ann.membership().rights
        assert not publishes_as(rights.of(first.peer_id)) and not publishes_as(rights.of(second.peer_id))
        await ann.governance().admit(second.peer_id, MemberTerms(name="other"))
        assert publishes_as(rights.of(first.peer_id)) == ["lobby"]
