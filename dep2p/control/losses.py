"""Stored data that a node has lost, as the control API reports it."""

from typing import Final

from dep2p.control.reply import Reply

MQTT_MESSAGES: Final = "acknowledged MQTT messages"
ACCEPTED_MESSAGES: Final = "accepted messages"
LEDGER_CHANGES: Final = "changes of the ledger"
DROPS: Final = MQTT_MESSAGES, ACCEPTED_MESSAGES, LEDGER_CHANGES
"""What the broker and the log drop, or a restore undoes. That is no fault of a store, so the daemon stays ready."""


class DataLoss(Reply, frozen=True, kw_only=True):
    """Data that was stored and is gone, or cannot be trusted. It is reported until an operator acknowledges it."""

    place: str
    """What held it, usually a file."""
    what: str
    """A plural, such as ``queued messages``."""
    cause: str
    count: int | None = None
    """How many are known to be lost; None when that is unknown."""
    noticed_at_s: float = 0.0
    """Unix seconds."""

    @property
    def text(self) -> str:
        """The loss as one sentence."""
        count = "an unknown number" if self.count is None else f"{self.count:,}"
        return f"Lost {self.what} in {self.place}: {count}, because {self.cause}"


class DataLosses(Reply, frozen=True, kw_only=True):
    """Losses, the oldest first."""

    losses: tuple[DataLoss, ...]
