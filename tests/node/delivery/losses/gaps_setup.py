"""Counts of losses without a node."""

from operator import call
from random import Random

from dep2p.node.delivery.losses.gaps import GapReports


def gap_reports(notes, rng=None, on_untold=lambda _peer: None):
    def note(key, value):
        if value is None:
            notes.pop(key, None)
        else:
            notes[key] = value

    rng = rng or Random(1)
    return GapReports(notes, note, rng, readers_of=lambda _peer, _key: [], on_untold=on_untold, before_commit=call)
