"""Cutting by content, and the plan of a new file."""

import random
import struct

import pytest

from dep2p.errors import ProtocolError
from dep2p.protocols.messaging.file_blocks import (
    BLOCKS_MAX,
    AskedGaps,
    BlockPlan,
    block_bytes_for,
    block_length,
    block_name,
    cut,
)

CONTENT = random.Random(1).randbytes(100_000)
A, B, C = (block_name(each * 10) for each in (b"a", b"b", b"c"))


def names(*pieces):
    return [name for found in cut(pieces, 2_048) for name in found]


def test_the_cuts_are_those_of_the_specification():
    """Another release of the library must cut alike, or members would find none of each other's blocks."""
    assert [block_length(each) for each in names(CONTENT)[:6]] == [863, 2292, 973, 2346, 3535, 717]


@pytest.mark.parametrize("piece_bytes", [333, 2_048, 8_192, 30_001])
def test_how_a_file_is_read_changes_no_cut(piece_bytes):
    content = CONTENT + bytes(30_000) + CONTENT[:5]
    assert names(*(content[at : at + piece_bytes] for at in range(0, len(content), piece_bytes))) == names(content)
    assert sum(map(block_length, names(content))) == len(content)


@pytest.mark.parametrize("size_bytes", [20_000, 300_000_000, 64 << 30, 1 << 40])
def test_the_blocks_of_a_file_up_to_a_terabyte_fit_into_memory(size_bytes):
    assert size_bytes / block_bytes_for(size_bytes) <= BLOCKS_MAX


def test_a_plan_joins_neighbours_and_asks_for_the_rest_once_it_is_too_long():
    plan = BlockPlan(5, 75, runs_max=3)
    plan.add(A + B + C + C + B + A + B, {A: 0, B: 10})
    assert plan.is_complete and plan.runs == [(0, 20), (None, 20), (10, 10), (None, 20)]
    asked = AskedGaps(5, 75)
    asked.add(b"".join(plan.gaps()))
    assert asked.gaps == [(25, 20), (55, 20)] and asked.kept_bytes == plan.kept_bytes == 30


@pytest.mark.parametrize("listed", [b"", A[:-1], A + B, block_name(b"")])
def test_a_list_that_does_not_fit_its_file_is_a_protocol_error(listed):
    with pytest.raises(ProtocolError):
        BlockPlan(0, 15).add(listed, {})


@pytest.mark.parametrize("gaps", [(0, 6), (5, 0), (5, 11), (8, 2, 9, 1)])
def test_gaps_outside_the_file_or_out_of_order_are_a_protocol_error(gaps):
    with pytest.raises(ProtocolError):
        AskedGaps(5, 15).add(struct.pack(f">{len(gaps)}Q", *gaps))
