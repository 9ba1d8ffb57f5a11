"""What `test_simulation.py` shares with other tests."""

from tests.simulation.contract import breaches_of
from tests.simulation.plan import (
    Plan,
)
from tests.simulation.virtual import simulate


def history_of(sender, readers, *steps, **shape):
    """Run a plan that was written by hand, and check the contract."""
    history = simulate(Plan(0, **{"hubs": 2} | shape, senders=(sender,), readers=tuple(readers), steps=steps))
    assert breaches_of(history) == []
    return history
