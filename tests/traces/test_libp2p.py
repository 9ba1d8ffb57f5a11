"""Tracer files of libp2p, JSON and protobuf, become our events."""

import base64
import gzip
import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

from dep2p.gossipsub.rpc import IHave, PeerInfo, Prune, Rpc, RpcMessage, SubscriptionChange
from dep2p.gossipsub.tracing.libp2p_events import (
    AddPeer,
    DeliverMessage,
    DropRpc,
    DuplicateMessage,
    GraftPeer,
    JoinTopic,
    LeaveTopic,
    PrunePeer,
    PublishMessage,
    RecvRpc,
    RejectedMessage,
    RemovePeer,
    SendRpc,
    Trace,
    trace_to_json,
)
from dep2p.gossipsub.tracing.schema_events import trace_events
from dep2p.testing.simulator.world import identity_of
from dep2p.traces.files import read_events, trace_files
from dep2p.traces.libp2p import ImportReport, TraceFormatError, import_files
from dep2p.types import PeerId, peer_id_bytes, peer_id_from_bytes

OWN, OTHER = (peer_id_from_bytes(identity_of(number)) for number in range(2))
START_NS = 1_700_000_000_000_000_000
MESSAGE = RpcMessage(b"\x00\xff id of 20 bytes ..", peer_id_bytes(OTHER), b"\0" * 8, "news", b"data")
RPC = Rpc(
    messages=(MESSAGE,),
    subscriptions=(SubscriptionChange("news", True),),
    ihave=(IHave("news", (b"a" * 20, b"b" * 20)),),
    iwant=(b"c" * 20,),
    graft=("news",),
    prune=(Prune("news", 60, (PeerInfo(peer_id_bytes(OWN)),)),),
    idontwant=(b"d" * 20,),
)
TRACES: tuple[Trace, ...] = (
    JoinTopic("news"),
    AddPeer(OTHER, "/meshsub/1.2.0"),
    GraftPeer(OTHER, "news"),
    PublishMessage(MESSAGE),
    DeliverMessage(MESSAGE, OWN),
    DeliverMessage(MESSAGE, OTHER),
    DuplicateMessage(MESSAGE, OTHER),
    RejectedMessage(MESSAGE, OTHER, "validation failed"),
    SendRpc((OTHER,), RPC),
    RecvRpc(OTHER, RPC),
    DropRpc(OTHER, RPC),
    PrunePeer(OTHER, "news"),
    RemovePeer(OTHER),
    LeaveTopic("news"),
)


def json_lines(traces: tuple[Trace, ...] = TRACES, own: PeerId = OWN) -> list[str]:
    found: list[str] = []
    for number, trace in enumerate(traces):
        found += [json.dumps(item) for item in trace_to_json(trace, own, START_NS + number * 1000)]
    return found


def imported(path: Path, out: Path) -> tuple[list[dict[str, Any]], ImportReport]:
    report = import_files([path], out)
    return [event for file in trace_files([out]) for event in read_events(file)], report


def expected() -> list[dict[str, Any]]:
    """Return our own writer's events for the same trace, without the fields that libp2p's files do not have: sizes and
    payload bytes."""
    found: list[dict[str, Any]] = []
    for number, trace in enumerate(TRACES):
        for event in trace_events(trace, OWN, number + 1, START_NS // 1000 + number):
            item: dict[str, Any] = json.loads(msgspec.json.encode(event))
            item.pop("size", None)
            item.pop("message_bytes", None)
            for part in item.get("messages", ()):
                part.pop("size")
            found.append(item)
    return found


def test_json_becomes_what_our_own_writer_would_have_written(tmp_path: Path) -> None:
    (tmp_path / "trace.json").write_text("\n".join(json_lines()) + "\n")
    events, report = imported(tmp_path / "trace.json", tmp_path / "out")
    assert events[0]["kind"] == "node_start" and events[-1]["kind"] == "node_stop"
    assert events[1:-1] == expected()
    assert (report.events, report.skipped, report.nodes, report.cut) == (14, 0, 1, [])


# A second encoder of pb/trace.proto, for the test only ---------------------------------------------------------------


def varint(value: int) -> bytes:
    found = bytearray()
    while value >= 0x80:
        found.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*found, value])


def field(number: int, value: bytes | str | int) -> bytes:
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    data = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(data)) + data


def proto(trace: Trace, own: PeerId, stamp: int) -> bytes:
    me, peer, msg = peer_id_bytes(own), peer_id_bytes(OTHER), MESSAGE.id
    control = field(1, field(1, "news") + field(2, b"a" * 20) + field(2, b"b" * 20)) + field(2, field(1, b"c" * 20))
    control += field(3, field(1, "news")) + field(4, field(1, "news") + field(2, me)) + field(5, field(1, b"d" * 20))
    meta = field(1, field(1, msg) + field(2, "news")) + field(2, field(1, 1) + field(2, "news")) + field(3, control)
    payloads: dict[type, Callable[[], tuple[int, bytes]]] = {
        PublishMessage: lambda: (0, field(1, msg) + field(2, "news")),
        RejectedMessage: lambda: (1, field(1, msg) + field(2, peer) + field(3, "validation failed") + field(4, "news")),
        DuplicateMessage: lambda: (2, field(1, msg) + field(2, peer) + field(3, "news")),
        AddPeer: lambda: (4, field(1, peer) + field(2, "/meshsub/1.2.0")),
        RemovePeer: lambda: (5, field(1, peer)),
        RecvRpc: lambda: (6, field(1, peer) + field(2, meta)),
        SendRpc: lambda: (7, field(1, peer) + field(2, meta)),
        DropRpc: lambda: (8, field(1, peer) + field(2, meta)),
        JoinTopic: lambda: (9, field(1, "news")),
        LeaveTopic: lambda: (10, field(2, "news")),
        GraftPeer: lambda: (11, field(1, peer) + field(2, "news")),
        PrunePeer: lambda: (12, field(1, peer) + field(2, "news")),
    }
    if isinstance(trace, DeliverMessage):
        number, body = 3, field(1, msg) + field(2, "news") + field(3, peer_id_bytes(trace.received_from or own))
    else:
        number, body = payloads[type(trace)]()
    unknown = field(99, b"from the future")
    event = field(1, number) + field(2, me) + field(3, stamp) + field(number + 4, body + unknown) + unknown
    return varint(len(event)) + event


def proto_file() -> bytes:
    return b"".join(proto(trace, OWN, START_NS + number * 1000) for number, trace in enumerate(TRACES))


@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "gzip"])
def test_protobuf_becomes_the_same(tmp_path: Path, pack: Callable[[bytes], bytes]) -> None:
    (tmp_path / "trace.pb").write_bytes(pack(proto_file()))
    events, report = imported(tmp_path / "trace.pb", tmp_path / "out")
    assert events[1:-1] == expected()
    assert report.cut == []


def test_several_nodes_in_a_file_get_files_of_their_own(tmp_path: Path) -> None:
    (tmp_path / "all.json").write_text("\n".join([*json_lines(), *json_lines(own=OTHER)]))
    _, report = imported(tmp_path / "all.json", tmp_path / "out")
    assert report.nodes == 2 and len(report.paths) == 2


@pytest.mark.parametrize("size", [40, 41, 200, 500])
def test_cut_files_are_taken_up_to_the_cut(tmp_path: Path, size: int) -> None:
    whole = proto_file()
    (tmp_path / "cut.pb").write_bytes(whole[: len(whole) - size])
    events, report = imported(tmp_path / "cut.pb", tmp_path / "out")
    assert 0 < report.events < 14 and len(events) == report.events + 1, "a start, and no stop"
    assert report.cut == [str(tmp_path / "cut.pb")]
    text = "\n".join(json_lines())
    (tmp_path / "cut.json").write_text(text[: len(text) - size // 10])
    _, report = imported(tmp_path / "cut.json", tmp_path / "out2")
    assert report.events == 13 and report.cut == [str(tmp_path / "cut.json")]


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "is empty"),
        (b'{"colour": 1}\n', r"no complete libp2p trace event \(1 skipped"),
        (b"{nonsense}\n", "1 skipped"),
        (b"\xff\xff\xff\xff\xff\x0f", "no complete libp2p trace event"),
        (b"\x03\x0f\x0f\x0f", "no complete libp2p trace event"),
        (b'{"peerID": "ACQ=", "timestamp": "soon"}\n', "1 skipped"),
    ],
)
def test_other_files_are_an_error_that_names_them(tmp_path: Path, data: bytes, why: str) -> None:
    (tmp_path / "odd").write_bytes(data)
    (tmp_path / "good").write_bytes(proto_file() * 60)
    with pytest.raises(TraceFormatError, match=f"odd.*{why}"):
        import_files([tmp_path / "good", tmp_path / "odd"], tmp_path / "out")
    assert not list(tmp_path.rglob("*.zst")), "an import that fails leaves no file"


def test_events_that_lack_something_are_skipped_and_counted(tmp_path: Path) -> None:
    lines = json_lines()
    peer = json.loads(lines[0])["peerID"]
    lines[3:3] = [
        json.dumps({"type": 77, "peerID": peer, "timestamp": START_NS}),
        json.dumps({"type": 3, "peerID": peer, "timestamp": START_NS, "deliverMessage": {"topic": "news"}}),
        json.dumps({"type": 3, "peerID": peer, "timestamp": "soon"}),
        "[1, 2]",
        "no json in the middle",
    ]
    (tmp_path / "odd.json").write_text("\n".join(lines) + "\n")
    _, report = imported(tmp_path / "odd.json", tmp_path / "out")
    assert (report.events, report.skipped) == (14, 5)


def test_a_node_with_a_path_for_an_id_is_written_inside_the_directory(tmp_path: Path) -> None:
    evil = base64.b64encode(b"../../../../../../tmp/EVIL").decode()
    source, out = tmp_path / "evil.json", tmp_path / "a" / "b" / "out"
    join = {"type": 9, "peerID": evil, "timestamp": 1577836800000000000, "join": {"topic": "t"}}
    source.write_text(json.dumps(join) + "\n")
    (path,) = import_files([source], out).paths
    assert path.resolve().is_relative_to(out.resolve())
    assert [event["node"] for event in read_events(path)] == ["../../../../../../tmp/EVIL"] * 2


# Google's protobuf as the writer, from the published field numbers ---------------------------------------------------

_BODIES = {
    "publishMessage": "messageID:bytes topic:string",
    "rejectMessage": "messageID:bytes receivedFrom:bytes reason:string topic:string",
    "duplicateMessage": "messageID:bytes receivedFrom:bytes topic:string",
    "deliverMessage": "messageID:bytes topic:string receivedFrom:bytes",
    "addPeer": "peerID:bytes proto:string",
    "removePeer": "peerID:bytes",
    "recvRPC": "receivedFrom:bytes meta:Meta",
    **dict.fromkeys(("sendRPC", "dropRPC"), "sendTo:bytes meta:Meta"),
    "join": "topic:string",
    "leave": "unused:bool topic:string",
    **dict.fromkeys(("graft", "prune"), "peerID:bytes topic:string"),
}
_MESSAGES = _BODIES | {
    "Batch": "batch:*Event",
    "Event": "type:Type peerID:bytes timestamp:int64 " + " ".join(f"{name}:{name}" for name in _BODIES),
    "Meta": "messages:*publishMessage subscription:*Sub control:Control",
    "Sub": "subscribe:bool topic:string",
    "Control": "ihave:*IHave iwant:*Ids graft:*join prune:*Prune idontwant:*Ids",
    "IHave": "topic:string messageIDs:*bytes",
    "Ids": "messageIDs:*bytes",
    "Prune": "topic:string peers:*bytes",
}


def batch_of(lines: list[str]) -> Any:
    file, fields = descriptor_pb2.FileDescriptorProto(name="trace.proto"), descriptor_pb2.FieldDescriptorProto
    types = file.enum_type.add(name="Type")
    for number, name in enumerate(_BODIES):
        types.value.add(name=name.upper(), number=number)
    for name, words in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for number, word in enumerate(words.split(), 1):
            own, kind = word.replace("*", "").split(":")
            made = message.field.add(
                name=own, number=number, label=fields.LABEL_REPEATED if "*" in word else fields.LABEL_OPTIONAL
            )
            if kind in (*_MESSAGES, "Type"):
                made.type_name = "." + kind
            else:
                made.type = getattr(fields, f"TYPE_{kind.upper()}")
    pool: Any = descriptor_pool.DescriptorPool()
    pool.Add(file)
    batch = message_factory.GetMessageClass(pool.FindMessageTypeByName("Batch"))()
    return json_format.ParseDict({"batch": [json.loads(line) for line in lines]}, batch)


def delimited(*messages: Any) -> bytes:
    return b"".join(varint(message.ByteSize()) + message.SerializeToString() for message in messages)


def forms() -> dict[str, bytes]:
    lines = json_lines()
    batch = batch_of(lines)
    return {
        "events": delimited(*batch.batch),
        "batches": delimited(batch_of(lines[:1]), batch_of(lines[1:9]), batch_of(lines[9:])),
        "one bare batch": batch.SerializeToString(),
        "protojson": "\n".join(json_format.MessageToJson(event, indent=None) for event in batch.batch).encode(),
        "indented": "\n".join(json_format.MessageToJson(event) for event in batch.batch).encode(),
        "protojson batch": json_format.MessageToJson(batch).encode(),
        "renamed": "\n".join(lines).replace("addPeer", "onNewOutboundStream").encode(),
    }


@pytest.mark.parametrize("form", list(forms()))
def test_each_form_of_the_published_schema_becomes_the_same(tmp_path: Path, form: str) -> None:
    (tmp_path / "trace").write_bytes(gzip.compress(forms()[form]))
    events, report = imported(tmp_path / "trace", tmp_path / "out")
    assert events[1:-1] == expected() and (report.skipped, report.cut) == (0, [])


def test_the_stream_of_a_remote_tracer_that_still_runs_gives_all_its_batches(tmp_path: Path) -> None:
    """The tracer flushes after each batch, and writes the end of gzip only when it stops in order."""
    lines, stream = json_lines(), io.BytesIO()
    with gzip.GzipFile(fileobj=stream, mode="wb") as packed:
        for some in (lines[:5], lines[5:]):
            packed.write(delimited(batch_of(some)))
            packed.flush()
        (tmp_path / "trace").write_bytes(stream.getvalue())
    events, report = imported(tmp_path / "trace", tmp_path / "out")
    assert events[1:-1] == expected() and (report.skipped, report.cut) == (0, [str(tmp_path / "trace")])


def test_a_length_that_looks_like_json_is_a_length(tmp_path: Path) -> None:
    files = (delimited(*batch_of(json_lines((JoinTopic("x" * size),))).batch) for size in range(80))
    (tmp_path / "trace").write_bytes(next(data for data in files if data.startswith(b"{")))
    assert import_files([tmp_path / "trace"], tmp_path / "out").events == 1


@pytest.mark.parametrize("form", ["events", "batches"])
def test_a_damaged_byte_costs_one_event_at_most(tmp_path: Path, form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", int)
    whole = forms()[form]
    for at in range(330):
        (tmp_path / "trace").write_bytes(whole[:at] + b"\xff" + whole[at + 1 :])
        report = import_files([tmp_path / "trace"], tmp_path / "out")
        assert report.events == 14 or (report.events == 13 and report.skipped), at


def test_old_tracers_name_topic_and_sender_only_in_the_rpc(tmp_path: Path) -> None:
    came, delivered = map(json.loads, json_lines((RecvRpc(OTHER, RPC), DeliverMessage(MESSAGE, OTHER))))
    (message,) = came["recvRPC"]["meta"]["messages"]
    message["topics"] = [message.pop("topic"), "second"]
    delivered["deliverMessage"] = {"messageID": message["messageID"]}
    (tmp_path / "old").write_text(json.dumps([came, delivered]))
    events, _ = imported(tmp_path / "old", tmp_path / "out")
    assert (events[-1]["kind"], events[-1]["topic"], events[-1]["peer"]) == ("deliver", "news", OTHER)


@pytest.mark.parametrize("names_topic", [True, False])
def test_a_reject_of_an_own_message_is_a_publish_that_failed(tmp_path: Path, names_topic: bool) -> None:
    traces = (PublishMessage(MESSAGE), RejectedMessage(MESSAGE, OWN, "validation ignored"))
    published, rejected = map(json.loads, json_lines(traces))
    if not names_topic:
        del rejected["rejectMessage"]["topic"]
    (tmp_path / "own").write_text(json.dumps([published, rejected]))
    event = imported(tmp_path / "own", tmp_path / "out")[0][-1]
    assert (event["kind"], event["topic"], event["reason"]) == ("discard", "news", "not accepted")
    assert event["consumer"] == "the validator (validation ignored)"


def test_a_node_that_joins_again_has_crashed_and_started_anew(tmp_path: Path) -> None:
    run = [json.loads(line) for line in json_lines((AddPeer(OTHER, "p"), JoinTopic("news"), PublishMessage(MESSAGE)))]
    later = [{**item, "timestamp": item["timestamp"] + 5 * 10**9} for item in run]
    (tmp_path / "trace").write_text(json.dumps(run + later))
    paths = import_files([tmp_path / "trace"], tmp_path / "out").paths
    assert [[event["kind"] for event in read_events(path)] for path in paths] == [
        ["node_start", "add_peer", "join", "publish"]
    ] * 2


@pytest.mark.parametrize("copied", [5, len(TRACES)])
@pytest.mark.parametrize("step", [1, -1])
def test_a_file_and_its_whole_or_earlier_copy_count_once(tmp_path: Path, copied: int, step: int) -> None:
    original, copy = tmp_path / "trace.json", tmp_path / "trace.json.gz"
    original.write_text("\n".join(json_lines()))
    copy.write_bytes(gzip.compress("\n".join(json_lines()[:copied]).encode()))
    files = [original, copy][::step]
    report = import_files(files, tmp_path / "both")
    assert [event for path in report.paths for event in read_events(path)] == imported(original, tmp_path / "one")[0]
    assert report.repeated == {str(files[1]): copied}
