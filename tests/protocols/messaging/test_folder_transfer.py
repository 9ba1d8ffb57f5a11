"""The records of a folder: their encoding, their order and their bounds."""

import struct

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dep2p.errors import ProtocolError
from dep2p.protocols.messaging import folder_transfer
from dep2p.protocols.messaging.file_names import check_entry_path, check_link
from dep2p.protocols.messaging.file_transfer import OldReceiverError, folder_reply
from dep2p.protocols.messaging.folder_transfer import (
    AskRecord,
    BeginRecord,
    BlocksRecord,
    CutRecord,
    DataRecord,
    DigestRecord,
    EndRecord,
    EntryRecord,
    FinishRecord,
    FolderRound,
    GapsRecord,
    PageRounds,
    RefusedRecord,
    StoredFileRecord,
    TurnRecord,
    WantRecord,
    packed,
    receiver_records,
    sender_records,
)

SHA, TURN, ENTRY = bytes(32), TurnRecord(), EntryRecord("a", 4, 0)
LISTED = [ENTRY, ENTRY, TURN]
WANTED = [*LISTED, (WantRecord(0, 2, SHA),), (TURN,)]
BEGUN = [*WANTED, BeginRecord(0, 4, 0, 2)]
CUTTING = [*LISTED, (WantRecord(0, block_bytes=2_048),), (WantRecord(1),), (TURN,)]
AGREED = [*CUTTING, CutRecord(0, 0), BlocksRecord(b""), (GapsRecord(0, struct.pack(">QQ", 1, 1)),), TURN, (TURN,)]


def played(records):
    """Those of the receiver are in a tuple."""
    rounds = PageRounds()
    for record in records:
        rounds.from_receiver(*record) if isinstance(record, tuple) else rounds.from_sender(record)
    return rounds


def test_the_encoding_is_that_of_the_specification():
    (item,) = packed([ENTRY, EntryRecord("d", None, 0), TURN])
    assert cbor2.loads(item) == [[0, "a", 4, 0, False, None], [0, "d", None, 0, False, None], [6]]
    assert receiver_records(cbor2.dumps([[8, 1, 0, None, None, "a later field"]])) == [WantRecord(1)]


def test_many_records_fill_several_items_that_each_can_be_read():
    records = [EntryRecord("🙂" * 768, 1, 1)] * 200 + [DataRecord(bytes(262_144))] * 2 + [EndRecord(None)] * 5_000
    assert [record for item in packed(records) for record in sender_records(item)] == records


@pytest.mark.parametrize(
    "item",
    [[[0, "a", -1, 0]], [[1, 1_000, SHA]], [[1, 0, b"short"]], [[3, b""]], [[3, "dGV4dA=="]], [[8, 0]], [[99]], {}],
)
def test_an_invalid_record_is_a_protocol_error(item):
    with pytest.raises(ProtocolError):
        sender_records(cbor2.dumps(item))


@given(st.binary(max_size=40))
def test_any_bytes_are_records_or_a_protocol_error(item):
    try:
        assert isinstance(sender_records(b"\x81" + item), list)
    except ProtocolError:
        pass


def test_a_page_has_only_the_rounds_that_it_needs():
    assert played([*LISTED, (TURN,)]).round is FolderRound.LIST
    asked = [*LISTED, (AskRecord(1),), (TURN,), DigestRecord(1, SHA), TURN]
    assert played([*asked, (TURN,)]).round is FolderRound.LIST
    assert played([*asked, (WantRecord(1),), (TURN,)]).round is FolderRound.DATA
    done = played([*BEGUN, DataRecord(b"cd"), EndRecord(SHA), (StoredFileRecord(0),), TURN, (TURN,), FinishRecord(0)])
    assert done.round is FolderRound.FINISHED


@pytest.mark.parametrize(
    "records",
    [
        [ENTRY] * 1_001,
        [DataRecord(b"a")],
        [ENTRY, FinishRecord(0)],
        [ENTRY, (TURN,)],
        [*LISTED, ENTRY],
        [*LISTED, (WantRecord(2),)],
        [*LISTED, (RefusedRecord(2, "failed", ""),)],
        [*LISTED, (AskRecord(0),), (TURN,), DigestRecord(1, SHA)],
        [*WANTED, BeginRecord(1, 4, 0, 0)],
        [*WANTED, BeginRecord(0, 4, 0, 1)],
        [*WANTED, BeginRecord(0, 1, 0, 2)],
        [*WANTED, (StoredFileRecord(0),)],
        [*BEGUN, DataRecord(b"cde")],
        [*BEGUN, EndRecord(SHA)],
        [*BEGUN, TURN],
        [*WANTED, BeginRecord(0, 4, 0, 0, 3)],
        [*CUTTING, BlocksRecord(b"")],
        [*CUTTING, CutRecord(1, 0)],
        [*CUTTING, CutRecord(0, 1)],
        [*CUTTING, CutRecord(0, 0), CutRecord(0, 0)],
        [*CUTTING, (GapsRecord(0, b""),)],
        [*AGREED, BeginRecord(0, 4, 0, 0, 2)],
        [*AGREED, BeginRecord(0, 5, 0, 0, 3)],
        [*AGREED, BeginRecord(0, 4, 0, 0, 3), DataRecord(b"ab")],
        [*BEGUN, EndRecord(None), BeginRecord(0, 4, 0, 0)],
    ],
)
def test_a_record_out_of_order_is_a_protocol_error(records):
    played(records[:-1])
    with pytest.raises(ProtocolError, match="does not fit"):
        played(records)


def test_the_entries_of_all_pages_are_limited(monkeypatch):
    monkeypatch.setattr(folder_transfer, "FOLDER_ENTRIES_MAX", 2)
    with pytest.raises(ProtocolError, match="at most 2 entries"):
        played([*LISTED, (TURN,), ENTRY])


def test_a_path_must_leave_room_for_that_of_the_inbox():
    assert check_entry_path("/".join(["x" * 255] * 12))
    with pytest.raises(ValueError, match="3,072 bytes"):
        check_entry_path("/".join(["x" * 255] * 13))


@pytest.mark.parametrize("target", ["b", "./b/", "../c/.d", "..", ".", "b//c"])
def test_a_link_may_point_anywhere_in_its_folder(target):
    assert check_link("a/link", target) == target


@pytest.mark.parametrize(
    "target", ["", "/etc", "../..", "../../scans/a", "b/..", "b/../../..", "b\0", "..\\..", "x" * 4_000]
)
def test_a_link_that_could_leave_its_folder_is_refused(target):
    with pytest.raises(ValueError):
        check_link("a/link", target)


def test_a_reply_without_the_flag_is_that_of_an_older_receiver():
    for reply in ({"kind": "answer", "offset": 0, "sha256": SHA}, {"kind": "verdict", "code": "exists"}):
        with pytest.raises(OldReceiverError):
            folder_reply(cbor2.dumps(reply))
    assert folder_reply(cbor2.dumps({"kind": "verdict", "code": "refused"})).code == "refused"
