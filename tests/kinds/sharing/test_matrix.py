"""Each object that yields, sends or settles, when it is shared, cancelled, closed by another task or dropped.

A cell is right if each item is handled once, and no reliable one is confirmed before its reader has finished, or if a
clear error comes at once. Readers that share an iterator of `WARNING_ROWS` may get one warning instead, but
lose nothing. docs/reference/clients.md has the same table for users.
"""

import itertools

import pytest

from tests.kinds.sharing import columns, rows
from tests.kinds.sharing.cell import SECOND_READER, STILL_READS, ConfirmedEarlyError, LostError

VIRTUAL = ("node", "embedded", "asyncio", "blocking")
UNDER_ASYNCIO = ("asyncio", "guest")

WARNING_ROWS = [
    *(rows.members, rows.plain, rows.reliable, rows.group, rows.decoded, rows.durable, rows.listen, rows.reply),
    *(rows.opened_stream, rows.accepted_stream, rows.new_streams, rows.files),
    *(rows.opened_session, rows.served_session, rows.new_sessions),
]
SOURCES = [*WARNING_ROWS, rows.consume, rows.decoded_jobs]
MESSAGE_SINKS = [rows.publish, rows.publish_buffered, rows.producer, rows.session_request, rows.session_push]
STREAM_SINKS = [rows.opened_stream_send, rows.accepted_stream_send]
SINKS = [*MESSAGE_SINKS, *STREAM_SINKS]
VARIANTS = [rows.group, rows.decoded, rows.durable, rows.accepted_stream, rows.accepted_stream_send]
"""They share most of their code with another row."""
BLOCKS = [*SOURCES, rows.producer, rows.push_consumer]
SHARING = [
    *(columns.pool_of_three, columns.three_take_one_each, columns.closed_while_three_wait),
    *(columns.three_hold, columns.pool_meets_a_backlog),
]
RESULTS = [
    *itertools.starmap(columns.twice, itertools.product(("finish", "requeue", "release"), ("finish", "reject"))),
    *map(columns.late, ("finish", "reject")),
    *(columns.finished_after_its_block, columns.three_share_a_count, columns.polled_and_acked_twice),
]
TABLE = [
    (VIRTUAL, [*SOURCES, rows.simple_consumer], [columns.pool_of_three, columns.three_take_one_each]),
    (VIRTUAL, [*SOURCES, rows.simple_consumer], [columns.cancelled_and_read_again]),
    (VIRTUAL, SOURCES, [columns.closed_while_one_waits, columns.closed_while_three_wait, columns.read_after_its_block]),
    ((*VIRTUAL, "guest"), BLOCKS, [columns.dropped_generator]),
    ((*UNDER_ASYNCIO, "blocking"), BLOCKS, [columns.left_in_another_task]),
    (UNDER_ASYNCIO, [*SOURCES, rows.simple_consumer], [columns.read_in_a_second_loop]),
    (VIRTUAL, [*SINKS, rows.push_consumer], [columns.three_send, columns.cancelled_and_sent_again]),
    (VIRTUAL, [*SINKS, rows.push_consumer], [columns.closed_while_three_send]),
    (VIRTUAL, SINKS, [columns.sent_after_its_block]),
    (UNDER_ASYNCIO, MESSAGE_SINKS, [columns.sent_in_a_second_loop]),
    (UNDER_ASYNCIO, STREAM_SINKS, [columns.filled_in_a_second_loop]),
    (VIRTUAL, [rows.receipt], [columns.three_wait, columns.cancelled_and_awaited_again]),
    (UNDER_ASYNCIO, [rows.receipt], [columns.awaited_in_a_second_loop]),
    (VIRTUAL, [rows.job], RESULTS),
    (VIRTUAL, [rows.reliable], [columns.held_and_confirmed_twice, columns.three_hold]),
    (VIRTUAL, [rows.reliable, rows.group], [columns.pool_meets_a_backlog]),
]


def marks_of(opening, row):
    if opening == "guest":
        yield pytest.mark.real
        if row not in (rows.consume, rows.opened_stream):
            yield pytest.mark.long
        return
    if opening in ("asyncio", "blocking") or row is rows.files:
        yield pytest.mark.threads
    if row in VARIANTS and opening != "asyncio":
        yield pytest.mark.long


def cells():
    for openings, its_rows, its_columns in TABLE:
        for opening, row, column in itertools.product(openings, its_rows, its_columns):
            if (opening, row) == ("node", rows.publish_buffered):  # a node has no such call
                continue
            if row is rows.files and opening in ("asyncio", "blocking"):  # virtual time cannot wait for their threads
                if opening == "blocking" or "guest" in openings:
                    continue
                opening = "guest"
            name = f"{opening}-{row.__name__}-{column.__name__}"
            yield pytest.param(opening, row, column, id=name, marks=list(marks_of(opening, row)))


def confirms_early(opening, column):
    """The limit that the manual states. Readers that never wait together look like one that changes its task."""
    return opening != "node" and column is columns.pool_meets_a_backlog


@pytest.mark.parametrize(("opening", "row", "column"), list(cells()))
def test_a_cell_is_right_or_warns_once(play, warned, opening, row, column):
    async def scenario(cell):
        await column(cell, await row(cell))

    may_warn = column in SHARING and row in WARNING_ROWS and (opening != "node" or row is rows.members)
    try:
        play(opening, scenario)
    except AssertionError as error:
        is_limit = isinstance(error, ConfirmedEarlyError) and confirms_early(opening, column)
        is_reported = may_warn and warned(SECOND_READER) and not isinstance(error, LostError)
        # Programs cancel such a reader later, and an error would fail their task group first.
        outlasts = row is rows.accepted_stream and column is columns.closed_while_one_waits and warned(STILL_READS)
        if not (is_limit or is_reported or outlasts):
            raise
    assert len(warned(SECOND_READER)) <= may_warn
