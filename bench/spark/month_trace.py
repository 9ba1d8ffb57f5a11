"""The trace of a realm that runs for weeks, written piece by piece as a collector stores it.

The members form a ring, each meshed with the next two on either side, and publish in turn. Once an hour one link is
pruned and grafted again. Each message comes with a request, and each member reads a clock every ten minutes.
"""

import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

import msgspec
import zstandard

from dep2p.traces.hours import HourLog, OpenHour, write_hours
from dep2p.traces.places import open_place

START_S: Final = 1_767_225_600
"""2026-01-01, at midnight."""
DAY_S: Final = 86_400
FAULT_S: Final = 600
TOPIC: Final = "readings"
_REALM: Final = "0a1b2c3d4e5f"
_Event = tuple[int, int, str, dict[str, object]]
"""(µs after the tick, member, kind, other fields)."""


@dataclass
class MonthTrace:
    """Times are seconds after `START_S`, and multiples of ``every_s``, the time between two messages.

    For `FAULT_S` from each of ``partitions`` the ring is cut in halves; from each of ``losses`` every other member
    gets nothing. ``events`` and ``missing`` count the events that were written and the deliveries that were not.
    Before ``held_until_s``, each message comes with ``held_each`` reliable publishes for a member that never returns.
    """

    directory: Path
    members: int = 20
    every_s: int = 60
    partitions: tuple[int, ...] = ()
    losses: tuple[int, ...] = ()
    held_each: int = 0
    held_until_s: int = 0
    now_s: int = 0
    events: int = 0
    missing: int = 0
    _seqs: dict[int, int] = field(default_factory=dict)
    _sizes: dict[str, int] = field(default_factory=dict)

    def write(self, until_s: int) -> None:
        """Store the events up to this time: a piece for each member and hour. The earlier hours count as read."""
        hours = {_folder(at): OpenHour(START_S + at + 3600) for at in range(self.now_s // 3600 * 3600, until_s, 3600)}
        write_hours(open_place(str(self.directory)), HourLog(mark=until_s // 3600, open=hours))
        while self.now_s < until_s:
            end_s = min(until_s, (self.now_s // 3600 + 1) * 3600)
            lines: dict[int, list[dict[str, object]]] = {}
            for tick in range(self.now_s, end_s, self.every_s):
                events = [*self._state(tick), *self._changes(tick), *self._traffic(tick), *self._held(tick)]
                for us, member, kind, fields in sorted(events, key=lambda event: event[0]):
                    seq = self._seqs[member] = self._seqs.get(member, -1) + 1
                    head = {"kind": kind, "v": 1, "node": _id(member), "seq": seq, "t": (START_S + tick) * 10**6 + us}
                    lines.setdefault(member, []).append(head | fields)
            for member, written in lines.items():
                self._store(member, written)
            self.now_s = end_s

    def _store(self, member: int, events: list[dict[str, object]]) -> None:
        folder = self.directory / _folder(self.now_s)
        folder.mkdir(parents=True, exist_ok=True)
        file = folder / f"{_id(member)}-{START_S * 10**9}-{self.now_s // 3600:06}"
        frame, offset = zstandard.compress(msgspec.json.Encoder().encode_lines(events)), self._sizes.get(file.name, 0)
        Path(f"{file}.{offset:012}.ndjson.zst").write_bytes(frame)
        self._sizes[file.name] = offset + len(frame)
        self.events += len(events)

    def _mesh(self, member: int, tick: int) -> list[int]:
        peers = [(member + step) % self.members for step in (-2, -1, 1, 2)] if tick >= 0 else []
        if _is_during(self.partitions, tick):
            return [peer for peer in peers if 2 * peer // self.members == 2 * member // self.members]
        return peers

    def _state(self, tick: int) -> Iterator[_Event]:
        """What begins a member's file."""
        for member in range(0 if tick % 3600 else self.members):
            again: dict[str, object] = {"reason": "restated"} if tick else {}
            yield (0, member, "depths", {"depths": [], **again}) if tick else (0, member, "node_start", {})
            again["realm"] = _REALM
            yield 0, member, "realm", {"name": "plant", "member": f"member-{member}", **again}
            if tick:
                peers = [_id(peer) for peer in self._mesh(member, tick - self.every_s)]
                yield 0, member, "mesh", {"topic": TOPIC, "peers": peers, **again}
            else:
                yield 0, member, "join", {"topic": TOPIC, **again}

    def _changes(self, tick: int) -> Iterator[_Event]:
        def link(peer: int) -> dict[str, object]:
            return {"peer": _id(peer), "topic": TOPIC, "realm": _REALM}

        if not tick or _is_during(self.partitions, tick) != _is_during(self.partitions, tick - self.every_s):
            for member in range(self.members):
                before, now = (set(self._mesh(member, at)) for at in (tick - self.every_s, tick))
                yield from ((10, member, "graft" if peer in now else "prune", link(peer)) for peer in before ^ now)
        if not tick % 3600:
            one = tick // 3600 % self.members
            other = self._mesh(one, tick)[0]
            for us, kind in ((2_000_000, "prune"), (3_000_000, "graft")):
                yield from ((us, one, kind, link(other)), (us, other, kind, link(one)))

    def _traffic(self, tick: int) -> Iterator[_Event]:
        random, author = Random(tick), tick // self.every_s % self.members
        message: dict[str, object] = {"msg": random.randbytes(20), "topic": TOPIC, "size": 100, "realm": _REALM}
        had, senders, is_lossy = {author: 1_000_000}, deque([author]), _is_during(self.losses, tick)
        yield had[author], author, "publish", message
        while senders:
            sender = senders.popleft()
            for peer in self._mesh(sender, tick):
                us = had[sender] + random.randrange(1_000, 5_000)
                if peer not in had and not (is_lossy and peer % 2):
                    had[peer] = us
                    senders.append(peer)
                    yield us, peer, "deliver", {**message, "peer": _id(sender)}
                elif had.get(peer, 0) > had[sender]:
                    yield max(us, had[peer] + 1), peer, "duplicate", {**message, "peer": _id(sender)}
        self.missing += self.members - len(had)
        asked = {"name": "status", "side": "out", "outcome": "ok", "duration_us": random.randrange(500, 9_000)}
        yield 1_500_000, author, "request", {"peer": _id((author + 1) % self.members), **asked}
        for member in range(self.members):
            if not tick % 600:
                reading = {"offset_us": random.randrange(-300, 300), "error_us": 1_000}
                yield 1_600_000, member, "clock", {"peer": _id((member + 1) % self.members), **reading}
            yield 7_000_000, member, "depths", {"depths": [], "reason": "idle"}

    def _held(self, tick: int) -> Iterator[_Event]:
        random, absent = Random(f"held {tick}"), _id(self.members)
        for number in range(self.held_each if tick < self.held_until_s else 0):
            message: dict[str, object] = {"msg": random.randbytes(16), "topic": "orders", "realm": _REALM}
            sent = {"msg": random.randbytes(16), "position": tick // self.every_s * self.held_each + number}
            yield 4_000_000 + number, 0, "publish", {**message, "size": 100}
            yield 4_000_000 + number, 0, "hold", {**message, "state": "held", "peer": absent}
            yield 4_000_000 + number, 0, "delivery", {**message, **sent, "state": "created", "peer": absent}


def _folder(at_s: int) -> str:
    return time.strftime("date=%Y-%m-%d/hour=%H", time.gmtime(START_S + at_s))


def _id(member: int) -> str:
    return "12D3KooW" + chr(ord("a") + member) * 44


def _is_during(faults: tuple[int, ...], tick: int) -> bool:
    return any(begin <= tick < begin + FAULT_S for begin in faults)
