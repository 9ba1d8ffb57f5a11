"""A bad change of a table of readers is refused, and the table then recovers."""

import pytest
import trio
from msgspec.structs import replace

from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.readers.links import ReaderLinks
from dep2p.protocols.delivery.readers.changes import LinkTables
from dep2p.protocols.delivery.readers.rows import ROWS_MAX, ReaderRow
from dep2p.protocols.delivery.readers.wire import FRAME_BYTES_MAX, TableChange
from tests.node.pubsub.members import LooseMembers
from tests.node.pubsub.web_app import ignore


def with_table(change, **fields):
    return replace(change, added=replace(change.added, table=replace(change.added.table, **fields)))


DAMAGES = {
    "wrong base": (lambda change: replace(change, base_version=change.base_version - 1), "does not fit"),
    "no base": (
        lambda change: replace(change, added=replace(change.added, member=change.added.member[::-1])),
        "does not fit",
    ),
    "position outside": (lambda change: replace(change, dropped=[1_000]), "does not fit"),
    "negative position": (lambda change: replace(change, dropped=[-1]), "does not fit"),
    "repeated position": (lambda change: replace(change, dropped=[1, 1]), "does not fit"),
    "unsigned removal": (lambda change: replace(change, dropped=[0]), "signature"),
    "bad signature": (lambda change: with_table(change, signature=bytes(64)), "signature"),
    "too many rows": (lambda change: with_table(change, rows=(ReaderRow("a"),) * ROWS_MAX), "does not fit"),
    "too many bytes": (lambda change: with_table(change, signature=bytes(FRAME_BYTES_MAX)), "bytes"),
}


@pytest.mark.parametrize("name", DAMAGES)
async def test_it_ends_the_link_and_the_next_link_brings_the_whole_table(autojump_clock, monkeypatch, name):
    (damage, reason), shortened, on_end, listed = DAMAGES[name], LinkTables.shortened, ReaderLinks._on_end, []
    errors, real_list = [], KnownReaders._list

    def shorten_badly_once(tables, message):
        if isinstance(message := shortened(tables, message), TableChange):
            monkeypatch.setattr(LinkTables, "shortened", shortened)
            return damage(message)
        return message

    def note_end(links, link, error):
        errors.append(str(error))
        on_end(links, link, error)

    def note_table(known, member, table, **options):
        listed.append(table.rows)
        real_list(known, member, table, **options)

    monkeypatch.setattr(ReaderLinks, "_on_end", note_end)
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        for number in range(20):
            subscriber.on_message(f"user.{number:02}")(ignore)
        await members.connect(subscriber, publisher)
        await trio.sleep(10)
        monkeypatch.setattr(KnownReaders, "_list", note_table)
        monkeypatch.setattr(LinkTables, "shortened", shorten_badly_once)
        async with subscriber.subscribe("visitor") as messages:
            await trio.sleep(10)
            assert any(reason in each for each in errors)
            assert len(set(filter(None, listed))) <= 2  # the tables before and after the visitor
            published = await publisher.publish_reliably("visitor", b"hello")
            assert (await anext(messages)).body == b"hello"
        await published.wait()
