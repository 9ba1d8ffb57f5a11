"""A member that sends prepared frames to a collector."""

import json

import zstandard

from dep2p import MemberTrace
from dep2p.calls.trace_collector.collector import CollectorNode, collect
from dep2p.protocols.traces.collection import ChunkPlace, TraceChunk


def frame(*seqs, node="bob", t=1_800_000_000_000_000, end="\n"):
    text = (
        "\n".join(json.dumps({"kind": "join", "topic": "t", "v": 1, "node": node, "seq": seq, "t": t}) for seq in seqs)
        + end
    )
    return zstandard.ZstdCompressor(write_checksum=True).compress(text.encode())


async def collect_answers(place, *answers, peer="bob", **options):
    """Collect from a member that sends these pairs of a position and frames. Returns its totals."""
    waiting = list(answers)

    async def peers():
        return [peer]

    async def read(_peer, _read, _writes_failed):
        position, data = waiting.pop(0) if waiting else (None, b"")
        place = ChunkPlace(position=position, has_more=bool(waiting), runs=(7,))
        return TraceChunk(member=MemberTrace(peer=peer, name="../x", state="tracing"), place=place, data=data)

    (total,) = await collect(CollectorNode(peers, read), place, {"once": True, **options})
    return total
