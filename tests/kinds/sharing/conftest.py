"""What a program does with a client inside its own process."""

import logging

import pytest

from dep2p.base.mistake_warnings import warn_once
from dep2p.client import seat_guess
from tests.kinds.sharing.cell import run_cell
from tests.seeding import seed_of


@pytest.fixture(autouse=True)
def _as_in_a_new_process(monkeypatch):
    """A process remembers the topics of which it has warned, and these tests all use one."""
    monkeypatch.setattr(seat_guess, "_warned_topics", seat_guess._TopicsOfProcess())


@pytest.fixture
def play(request, tmp_path):
    """Run an async function that takes a `Cell`, on an opening."""
    return lambda opening, scenario: run_cell(opening, scenario, tmp_path, seed_of(request.node.name))


@pytest.fixture
def warned(caplog):
    """Return the warnings of this test that contain some words."""
    warn_once.cache_clear()
    return lambda words: [text for _, level, text in caplog.record_tuples if level == logging.WARNING and words in text]
