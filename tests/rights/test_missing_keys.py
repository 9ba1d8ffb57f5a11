"""A node that lacks a key for a moment differs from one whose role gets none."""

import pytest
import trio
from trio.testing import MockClock

from dep2p import MemberTerms, Role, SealedContentError, SealedNames
from dep2p.protocols.rights.seal_mark import MARK
from dep2p.testing import open_nodes


async def test_a_payload_that_imitates_the_mark_does_not_leave_plain_between_epochs(autojump_clock: MockClock) -> None:
    async with open_nodes(1, sealed=SealedNames(queues=["pay"])) as (ann,):
        await ann.governance().rotate()
        ann.membership().admission.core.keyring.current = None
        with pytest.raises(SealedContentError):
            ann.membership().sealer.outgoing("queue", "pay", MARK + b"secret")


async def test_a_forwarder_of_no_audience_waits_for_no_key(autojump_clock: MockClock) -> None:
    async with open_nodes(2, sealed=SealedNames(topics=["hr"])) as (ann, relay):
        await ann.governance().rotate()
        await ann.governance().admit(relay.peer_id, MemberTerms(role=Role.RELAY))
        await trio.sleep(10)
        sealed, sealer = ann.membership().sealer.outgoing("topic", "hr", b"x"), relay.membership().sealer
        assert sealer.lacks_key(sealed) and not sealer.awaits_key(sealed)
