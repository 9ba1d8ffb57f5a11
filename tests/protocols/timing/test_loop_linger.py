"""Which accepted messages wait for more, and for how long."""

import pytest

from dep2p.protocols.timing.linger import BATCH_BYTES
from dep2p.protocols.timing.loop_linger import LOOP_ITEMS, LoopLinger, Unsent


class Sender:
    """Plays the lane's part. A letter stands for each message: `w` if it is written at once, and `h` if it is held."""

    def __init__(self, commit_s=0.002, pause_s=0.0, size_bytes=100, is_outrunning=True):
        self.commit_s, self.pause_s, self.size_bytes, self.is_outrunning = commit_s, pause_s, size_bytes, is_outrunning
        self.rule, self.now_s, self.held, self.until_s = LoopLinger(), 0.0, 0, None

    def send(self, count):
        return "".join(self._send_one() for _ in range(count))

    def _send_one(self):
        created_s = self.now_s + self.pause_s
        self.now_s = created_s + self.commit_s
        if self.held and self.until_s <= self.now_s:
            self.write(self.until_s)
        items = self.held + 1
        unsent = Unsent(items, items * self.size_bytes, created_s, self.is_outrunning)
        if (until_s := self.rule.hold_until(unsent, self.now_s)) is None:
            self.write(self.now_s, joining=1)
            return "w"
        self.held, self.until_s = items, until_s
        return "h"

    def write(self, at_s, joining=0):
        if self.held:
            self.rule.on_release(self.held + joining)
        self.rule.on_write(at_s)
        self.held = 0


BEGINNING = "wwww"
BATCH = "h" * (LOOP_ITEMS - 1) + "w"
TABLE = {
    "a loop": ({}, BEGINNING + 3 * BATCH),
    "a loop on a fast disk": ({"commit_s": 0.000_1}, BEGINNING + 3 * BATCH),
    "a loop with a little work": ({"commit_s": 0.001, "pause_s": 0.002}, BEGINNING + 3 * BATCH),
    "a loop of large messages": ({"size_bytes": BATCH_BYTES // 3 + 1}, BEGINNING + 5 * "hhw"),
    "a loop of huge messages": ({"size_bytes": BATCH_BYTES}, 40 * "w"),
    "a loop on a disk that is slower than the longest wait": ({"commit_s": 0.06}, 40 * "w"),
    "a paced sender": ({"pause_s": 0.011}, 40 * "w"),
    "a sender whose confirmations come first": ({"is_outrunning": False}, 40 * "w"),
}


@pytest.mark.parametrize("name", TABLE)
def test_only_a_loop_is_held_back(name):
    traits, expected = TABLE[name]
    assert Sender(**traits).send(len(expected)) == expected


def test_a_loop_stays_one_when_the_confirmations_catch_up():
    sender = Sender()
    sender.send(5)
    sender.is_outrunning = False
    assert sender.send(2 * LOOP_ITEMS - 1) == BATCH[1:] + BATCH


def test_a_pause_ends_a_loop():
    sender = Sender()
    sender.send(10)
    sender.now_s += 1
    assert sender.send(5) == BEGINNING + "h"


@pytest.mark.parametrize(("commit_s", "wait_s"), [(0.001, 0.005), (0.005, 0.025), (0.02, 0.03)])
def test_a_message_waits_for_five_commits_and_until_50_ms_after_the_last_write_at_most(commit_s, wait_s):
    sender = Sender(commit_s)
    assert sender.send(5) == BEGINNING + "h"
    assert sender.until_s - sender.now_s == pytest.approx(wait_s)


def test_nothing_is_held_for_a_while_after_a_wait_for_a_receipt():
    sender = Sender()
    sender.send(10)
    sender.rule.back_off()
    sender.write(sender.now_s)
    assert sender.send(68) == 67 * "w" + "h"


@pytest.mark.parametrize(("sizes", "is_held"), [([16, 1], True), ([16, 1, 16, 1], True), ([16, 1, 1], False)])
def test_a_loop_backs_off_when_nothing_has_joined_twice_in_a_row(sizes, is_held):
    sender = Sender()
    sender.send(4)
    for items in sizes:
        sender.rule.on_release(items)
    assert sender.send(1) == ("h" if is_held else "w")
