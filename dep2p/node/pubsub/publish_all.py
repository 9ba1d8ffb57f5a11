"""Publishes a stream of messages from an app, and counts the results."""

from collections.abc import AsyncIterator, Awaitable, Mapping
from typing import Protocol

from dep2p.calls.topics import PublishOptions
from dep2p.topic_types import PublishedMany, PublishResult


class PublishesToTopics(Protocol):
    """The pub/sub of one network."""

    def publish_with(
        self, topic: str, body: bytes, headers: Mapping[str, object] | None, options: PublishOptions, /
    ) -> Awaitable[PublishResult]: ...


class PublishTally:
    """Counts of the messages of one call."""

    def __init__(self) -> None:
        self.messages: int = 0
        self._bytes = 0
        self._queued = 0
        self._dropped = 0
        self._peers = 0
        self._local_subscriptions = 0

    def add(self, body: bytes, result: PublishResult) -> None:
        """Count a message that was published."""
        self.messages += 1
        self._bytes += len(body)
        self._queued += result.queued
        self._dropped += len(result.dropped)
        local = result.local_subscriptions
        self._local_subscriptions = local if self.messages == 1 else min(self._local_subscriptions, local)
        if not result.queued:
            sent_to = len(result.sent_to)
            self._peers = sent_to if self.messages - self._queued == 1 else min(self._peers, sent_to)

    def total(self) -> PublishedMany:
        """The outcome of the call."""
        return PublishedMany(
            self.messages, self._bytes, self._queued, self._dropped, self._peers, self._local_subscriptions
        )


async def publish_all(
    pubsub: PublishesToTopics,
    topic: str,
    messages: AsyncIterator[bytes],
    headers: Mapping[str, object] | None,
    options: PublishOptions,
) -> PublishedMany:
    """Publish messages in order. Raises what `publish` and ``messages`` raise."""
    tally = PublishTally()
    async for body in messages:
        tally.add(body, await pubsub.publish_with(topic, body, headers, options))
    return tally.total()
