"""Keepers check each value that they take, and give a member only those that it may read."""

from unittest.mock import patch

import pytest
import trio

from dep2p import AccessDeniedError, MemberTerms, RightSet, StoreError
from dep2p.node.history.retained.checks import authentic, parsed
from dep2p.node.history.retained.table import KEY_BYTES
from dep2p.protocols.capture.key_set import KeySet
from dep2p.protocols.capture.reconcile import Reconciliation
from dep2p.protocols.capture.retained_wire import CompareValues, FetchValues, ValuesCompared, ValuesPage
from dep2p.testing import open_nodes
from tests.node.history.retained.retained_setup import kept, read, service, table_of
from tests.node.pubsub.fleet import open_fleet
from tests.node.realm.rights.certificates import certify


async def signed_rows(node, topics):
    for topic in topics:
        await node.publish(topic, b"true", retain=True)
    await trio.sleep(2)
    return [(0, table_of(node).get(topic).envelope, b"true") for topic in topics]


async def verdicts(keeper, sender, rows):
    return await authentic(service(keeper)._keepers, sender.peer_id, [(each, row[0]) for row, each in parsed(rows)])


async def test_each_value_of_a_page_needs_its_signature_and_its_authors_right(autojump_clock):
    async with open_nodes(3) as (keeper, free, limited):
        rows = await signed_rows(free, "ab") + await signed_rows(limited, "cd")
        rows[1] = (*rows[1][:2], b"forged")
        certify(limited, "publish:c", at=[keeper])
        assert await verdicts(keeper, free, rows) == [True, False, True, False]


async def test_a_value_from_before_a_loss_of_rights_needs_a_witness_that_could_set_it(autojump_clock):
    async with open_nodes(3) as (admin, witness, author):
        await admin.governance().rotate()
        ((_, envelope, body),) = await signed_rows(author, "a")
        await trio.sleep(10)
        await admin.governance().admit(author.peer_id, MemberTerms(rights=RightSet.parse("publish:b")))
        await trio.sleep(10)
        rows = [(age_ms, envelope, body) for age_ms in (15_000, 0)]
        assert await verdicts(admin, witness, rows) == [True, False]
        assert await verdicts(admin, author, rows) == [False, False]


async def test_a_member_is_neither_sent_nor_can_fetch_values_that_it_may_not_read(autojump_clock):
    async with open_nodes(3) as nodes:
        keeper, *others = nodes
        await signed_rows(keeper, "a")
        for each in others:
            certify(each, "subscribe:a,subscribe:c", at=[one for one in nodes if one is not each])
        await signed_rows(keeper, "bcd")
        await trio.sleep(10)
        assert [sorted(kept(each)) for each in others] == [["a", "c"]] * 2
        request = FetchValues([table_of(keeper).get(topic).key for topic in "bcd"])
        page = await service(others[0])._keepers.ask(keeper.peer_id, request, ValuesPage)
        assert [message.topic for _, message in parsed(page.rows)] == ["c"]


async def test_a_node_without_the_right_does_not_read_its_own_copy(autojump_clock):
    async with open_nodes(1) as (node,):
        await signed_rows(node, "a")
        certify(node, "publish", at=[node])
        with pytest.raises(AccessDeniedError):
            await read(node, "a")


async def test_each_value_that_waits_to_be_sent_needs_the_present_right_of_its_receiver(autojump_clock):
    async with open_nodes(2) as (keeper, other):
        await signed_rows(keeper, "a")
        certify(other, "subscribe:a,subscribe:c", at=[keeper])
        await signed_rows(keeper, "bcd")
        _, exchange = service(keeper)._kept
        exchange._partners[other.peer_id].send([table_of(keeper).get(topic) for topic in "bcd"])
        await trio.sleep(5)
        assert sorted(kept(other)) == ["a", "c"]


async def test_a_comparison_names_only_the_values_that_its_asker_may_read(autojump_clock):
    async with open_nodes(2) as (keeper, asker):
        await signed_rows(keeper, "abc")
        certify(asker, "subscribe:b", at=[keeper])
        comparison = Reconciliation(KeySet(KEY_BYTES))
        request = CompareValues(comparison.question(), is_first=True)
        reply = await service(asker)._keepers.ask(keeper.peer_id, request, ValuesCompared)
        assert list(comparison.take(reply.ranges)) == [table_of(keeper).get("b").key]


async def test_each_unconfirmed_value_is_retried_only_while_its_author_has_the_right(autojump_clock):
    async with open_fleet(1) as fleet:
        (leaf,) = fleet.leaves

        async def publish(topic):
            with pytest.raises(StoreError, match="no keeper confirmed"):
                await leaf.publish(topic, b"true", retain=True)

        with patch("dep2p.node.history.retained.write_batches.ask_all", return_value=({}, [TimeoutError()])):
            async with trio.open_nursery() as nursery:
                for topic in "abc":
                    nursery.start_soon(publish, topic)
        certify(leaf, "subscribe,publish:b", at=[leaf])
        await trio.sleep(20)
        assert list(await read(fleet.hubs[0])) == ["b"]


async def test_a_keeper_keeps_the_values_of_an_author_that_it_no_longer_knows(autojump_clock):
    async with open_nodes(2) as (keeper, author):
        await signed_rows(author, "a")
        certify(author, "unknown", at=[keeper])
        service(keeper)._keepers.note_change()
        await trio.sleep(10)
        assert kept(keeper) == {"a": b"true"}
