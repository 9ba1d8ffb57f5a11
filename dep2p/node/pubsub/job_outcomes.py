"""Tells apart the two kinds of messages that a subscription in a group gets: jobs, and all others."""

from collections.abc import Callable

from dep2p.node.pubsub.unconfirmed import MessageOutcomes


class JobOutcomes:
    """A `MessageOutcomes` that reports each job to the part that has handed it out."""

    def __init__(self, others: MessageOutcomes) -> None:
        self.jobs: dict[bytes, MessageOutcomes] = {}
        self._others = others

    def message_handled(self, *message_ids: bytes) -> None:
        """See `MessageOutcomes`."""
        if not self.jobs:
            self._others.message_handled(*message_ids)
            return
        for each in message_ids:
            self.jobs.pop(each, self._others).message_handled(each)

    def message_failed(self, message_id: bytes, reason: str) -> None:
        """See `MessageOutcomes`."""
        self.jobs.pop(message_id, self._others).message_failed(message_id, reason)

    def message_late(self, message_id: bytes, tell_gap: Callable[[], None]) -> None:
        """See `MessageOutcomes`."""
        self.jobs.pop(message_id, self._others).message_late(message_id, tell_gap)

    def message_returned(self, message_id: bytes) -> None:
        """See `MessageOutcomes`."""
        self.jobs.pop(message_id, self._others).message_returned(message_id)
