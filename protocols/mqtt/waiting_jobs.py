"""The messages of shared subscriptions for which no worker has room yet."""

from collections.abc import Container, Iterable
from functools import partial
from typing import Final

from dep2p.protocols.mqtt.backlog import BacklogEntry, BrokerSpace, MqttBacklog
from dep2p.protocols.mqtt.packets import MqttMessage

JOBS_KEY: Final = "jobs:"
_RETURN_S: Final = 600.0


class WaitingJobs:
    """One stored backlog for each shared subscription that needs one."""

    def __init__(self, space: BrokerSpace) -> None:
        self._space = space
        self._kept_until_s: dict[str, float] = {}
        self.backlogs: dict[str, MqttBacklog] = {}

    def add(self, text: str, message: MqttMessage, *, is_owed: bool = False) -> None:
        """Append a job, or count its loss."""
        if text not in self.backlogs:
            partition = self._space.journal.new_partition()
            self.backlogs[text] = MqttBacklog(self._space, partition)
            self._space.journal.put(JOBS_KEY + text, lambda: {"partition": partition})
        if not self.backlogs[text].add(BacklogEntry(message, message.qos, share=text), is_owed=is_owed):
            self._space.lose("messages_dropped_backlog_full")

    def first(self, text: str) -> MqttMessage | None:
        """Return the oldest job."""
        backlog = self.backlogs.get(text)
        return backlog.entries[backlog.floor + 1].message if backlog is not None and backlog.entries else None

    def remove_first(self, text: str) -> None:
        """Remove the oldest job, in the commit that stores it for its worker."""
        self.backlogs[text].finish(self.backlogs[text].floor + 1)

    def drop_expired(self, now: float) -> None:
        """Free the room of expired jobs."""
        for backlog in self.backlogs.values():
            backlog.drop_expired(now, report=partial(self._report, backlog, "expired"))

    def _report(self, backlog: MqttBacklog, reason: str, seq: int) -> None:
        self._space.events.on_job_dropped(backlog.entries[seq], reason)

    def expect_workers(self, shares: Iterable[str], now: float) -> None:
        """Keep jobs for a while without a worker, because a daemon's stop or crash has ended their sessions."""
        self._kept_until_s |= dict.fromkeys(shares, now + _RETURN_S)

    def is_expected(self, text: str, now: float) -> bool:
        """Whether the workers of a shared subscription may be about to return."""
        return now < self._kept_until_s.get(text, now)

    def expected(self, now: float) -> list[str]:
        """Return all shared subscriptions for which `is_expected` holds."""
        return [text for text, until_s in self._kept_until_s.items() if now < until_s]

    def keep_only(self, subscribed: Container[str], now: float) -> None:
        """Delete the jobs of subscriptions that have ended, as MQTT demands."""
        for text in [each for each in self.backlogs if each not in subscribed and not self.is_expected(each, now)]:
            self._space.lose("messages_dropped_session_expired", len(self.backlogs[text].entries))
            for entry in self.backlogs[text].entries.values():
                self._space.events.on_job_dropped(entry, "session ended")
            self._kept_until_s.pop(text, None)
            self.backlogs.pop(text).discard()
            self._space.journal.put(JOBS_KEY + text, None)
