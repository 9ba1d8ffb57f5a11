"""What a collector stores of wrong answers, and a collector in a bucket."""

import pytest
import zstandard

from dep2p import CollectorTakenError
from dep2p.calls.trace_collector.folder import CollectorFolder
from dep2p.protocols.traces.collection import RunPosition
from dep2p.traces.files import read_events, trace_files
from dep2p.traces.places import open_place
from tests.node.tracing.scripted_member import collect_answers, frame

START = RunPosition(7, 0, 0)


def seqs_in(directory):
    return [event["seq"] for path in trace_files([directory]) for event in read_events(path)]


@pytest.mark.parametrize(
    "wrong",
    [
        frame(2, 3, node="ann"),
        frame(1, 2),
        frame(3, 2),
        frame(2, t=10**19),
        frame(2, t="noon"),
        frame(2, end=""),
        frame(2)[:-4] + b"????",
        zstandard.compress(b"[" * 5_000 + b"\n"),
        zstandard.compress(b" " * (65 << 20)),
    ],
    ids="another-node repeated out-of-order far-future no-time cut-line checksum nested huge".split(),
)
async def test_a_wrong_frame_is_left_out_and_its_neighbours_are_kept(tmp_path, wrong):
    total = await collect_answers(tmp_path, (START, frame(0, 1) + wrong + frame(4) + frame(5)))
    assert seqs_in(tmp_path) == [0, 1, 4, 5]
    assert (total.files, total.losses.frames_damaged, total.losses.events_missed) == (2, 1, 2)


@pytest.mark.parametrize("position", [START, RunPosition(8, 0, 0)], ids=["again", "unlisted run"])
async def test_frames_that_were_not_asked_for_are_refused(tmp_path, position):
    total = await collect_answers(tmp_path, (START, frame(0)), (position, frame(1)))
    assert total.member.state == "failed" and seqs_in(tmp_path) == [0]


async def test_no_name_of_a_member_leaves_the_folder(tmp_path):
    folder, peer = tmp_path / "a" / "b" / "folder", "../../../out"
    await collect_answers(folder, (START, frame(0, node=peer)), peer=peer)
    assert seqs_in(folder) == [0]
    assert all(path.is_relative_to(folder) for path in tmp_path.rglob("*") if path.is_file())


@pytest.mark.real
@pytest.mark.spark
async def test_a_bucket_gets_each_event_once_and_has_one_collector(bucket):
    url, first, second = f"{bucket}/traces", frame(0, 1), frame(2)
    place = open_place(url)
    await collect_answers(url, (START, first))
    place.remove("_collector/positions.json")
    assert (await collect_answers(url, (START, first + second))).events == 1
    assert [place.read(name) for name in place.sizes() if name.startswith("date=")] == [first, second]

    earlier, later = CollectorFolder(place), CollectorFolder(open_place(url))
    progress = earlier.open()
    assert later.open() == progress and progress["bob"][0].next_seq == 3
    assert (earlier.may_have_rival, later.may_have_rival) == (False, True)
    with pytest.raises(CollectorTakenError):
        earlier.save(progress)
