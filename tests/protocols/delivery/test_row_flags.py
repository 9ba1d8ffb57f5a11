"""The flags of a closed reader's row, and their form at wire level 16, which signatures cover."""

from importlib import import_module

from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack

from dep2p.protocols.delivery.readers.own_rows import OwnRows
from dep2p.protocols.delivery.readers.rows import ROWS_MAX, ReaderKind, ReaderRow, ReaderTable, RowState, signed_form
from dep2p.protocols.delivery.readers.wire import TableNews, for_level, from_any_level
from tests.simulation.previous_release import imported_release

FILTERS, CLOSED = st.sampled_from("abc"), st.just(RowState.CLOSED)
ROWS = st.lists(
    st.builds(ReaderRow, FILTERS, st.just(ReaderKind.PROGRAM), CLOSED, st.just(""), st.booleans(), st.booleans())
    | st.builds(
        ReaderRow,
        FILTERS,
        st.just(ReaderKind.WORKER),
        CLOSED,
        st.sampled_from(["g", "restarting"]),
        st.just(False),
        st.booleans(),
    )
    | st.builds(ReaderRow, FILTERS, st.sampled_from(ReaderKind)),
    unique_by=lambda each: each.in_state(RowState.OPEN),
)


def old(module):
    return import_module(f"{imported_release('9bbe842a7').__name__}.protocols.delivery.readers.{module}")


def news_of(rows):
    return TableNews(bytes(38), ReaderTable(7, tuple(sorted(rows)), b"signature"))


def passed_on(news, kind):
    return msgpack.decode(msgpack.encode(news), type=kind)


def test_a_table_keeps_its_flags_and_its_signature_through_a_node_of_0_16():
    old_news, old_rows = old("wire").TableNews, old("rows")

    @given(ROWS)
    def check(rows):
        news = news_of(rows)
        there = passed_on(for_level(news, 16), old_news)
        assert there.table.signed_text("realm") == news.table.signed_text("realm")
        assert len(old_rows.late_among(there.table.rows)) == sum(each.is_late for each in rows)
        assert from_any_level(passed_on(there, TableNews)) == news
        assert from_any_level(passed_on(for_level(news, 17), TableNews)) == for_level(news, 17) == news

    check()


def test_this_release_declares_what_0_16_does():
    def declared(own_rows, row, kind):
        rows, readers = (
            own_rows((), 0, shutdown_s=15, return_s=60, deploy_s=300),
            [row("a"), row("b", kind.WORKER, group="g")],
        )
        steps = (0, readers), (1, []), (20, []), (61, []), (70, readers[:1]), (302, [])
        return [rows.update(running, now, kept_until_s=lambda _filter: 300) for now, running in steps]

    ours = declared(OwnRows, ReaderRow, ReaderKind)
    assert [(each.is_restarting, each.is_late) for each in ours[3]] == [(True, True), (False, True)]
    theirs = declared(old("own_rows").OwnRows, old("rows").ReaderRow, old("rows").ReaderKind)
    assert msgpack.encode(list(map(signed_form, ours))) == msgpack.encode(theirs)


def test_no_neighbour_can_change_a_flag_without_breaking_the_signature():
    late = ReaderRow("a", state=RowState.CLOSED, is_restarting=True, is_late=True)
    half_converted = (
        ReaderRow("a", state=RowState.CLOSED, is_restarting=True),
        ReaderRow("a", ReaderKind.NOBODY, RowState.CLOSED),
    )
    assert from_any_level(news_of(half_converted)) == news_of([late])
    worker = ReaderRow("a", ReaderKind.WORKER, group="restarting")
    assert from_any_level(news_of([ReaderRow("a", ReaderKind.WORKER, is_restarting=True)])) == news_of([worker])


def test_a_full_table_of_late_readers_fits_level_16():
    news = news_of(ReaderRow(f"t{each}", state=RowState.CLOSED, is_late=True) for each in range(ROWS_MAX - 1))
    there = passed_on(for_level(news, 16), TableNews)
    assert from_any_level(there).table.signed_text("realm") == news.table.signed_text("realm")
