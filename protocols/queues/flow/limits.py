"""Limits of a queue and of a channel, which can change while they are in use, and the rates that follow. Pure."""

from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import QueueFullError
from dep2p.protocols.fairness.rates import MemberRates
from dep2p.types import PeerId

_UNLIMITED: Final = 1 << 30
_STEP_S: Final = 0.01
"""The minimum pause of a rate-limited channel. At a high rate it delivers in bursts."""

Rate = Annotated[float, Meta(ge=0, le=1e9)]
Seconds = Annotated[float, Meta(ge=0, le=2_592_000)]


class QueueLimits(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The rate limits of a queue, in messages per second; 0: no limit. A burst of one second's messages is allowed.

    Publishers that exceed a limit wait, as they do when the queue is full. The shards of a distributed queue get equal
    shares of each limit, and an idle shard's share is unused.
    """

    publish_per_s: Rate = 0.0
    """The limit for all publishers together."""
    member_publish_per_s: Rate = 0.0
    """The limit for each other member of the realm."""


class ChannelLimits(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The limits of one channel: ``ChannelLimits(max_attempts=10, backoff_s=(1, 10, 60))``."""

    max_attempts: Annotated[int, Meta(ge=0, le=65_535)] | None = None
    """Deliveries allowed before a message becomes a dead letter; 0: no limit; None: the queue's setting."""
    msg_timeout_s: Annotated[float, Meta(ge=0.001)] | None = None
    """Seconds that a consumer has to settle a message, at most the queue's ``msg_timeout_max_s``; None: the queue's
    setting. A consumer keeps the timeout that applied when it subscribed."""
    backoff_s: Annotated[tuple[Seconds, ...], Meta(max_length=32)] = ()
    """The minimum delays, in seconds, after a message's first requeue or timeout, its second, and so on. The last delay
    repeats (JetStream's ``BackOff``, RocketMQ's retry levels)."""
    deliver_per_s: Rate = 0.0
    """Deliveries per second to all consumers together; 0: no limit. The shards of a distributed queue get equal
    shares, and an idle shard's share is unused."""


NO_QUEUE_LIMITS: Final = QueueLimits()
NO_CHANNEL_LIMITS: Final = ChannelLimits()


def share_of[Limits: QueueLimits | ChannelLimits](limits: Limits, shards: int) -> Limits:
    """Return the limits for one of so many shards, whose rates add up to the given ones."""
    names = ("deliver_per_s",) if isinstance(limits, ChannelLimits) else ("publish_per_s", "member_publish_per_s")
    return replace(limits, **{name: getattr(limits, name) / shards for name in names})


class PublishPace:
    """Enforces the limits of a queue. Times are seconds of a clock that never goes back."""

    def __init__(self, limits: QueueLimits = NO_QUEUE_LIMITS) -> None:
        self.limits: QueueLimits = limits
        self._bucket = TokenBucket(limits.publish_per_s) if limits.publish_per_s else None
        self._members = MemberRates(limits.member_publish_per_s, limits.member_publish_per_s)

    def wait_s(self, now: float) -> float:
        """Return the seconds until the queue's rate allows a publish."""
        return 0.0 if self._bucket is None else self._bucket.wait_s(now)

    def admit(self, queue: str, items: int, now: float) -> None:
        """Count a publish; a large one is a debt for the next. Raises QueueFullError above the rate."""
        if wait_s := self.wait_s(now):
            raise _too_fast(queue, f"{self.limits.publish_per_s:g} messages a second", wait_s)
        if self._bucket is not None:
            self._bucket.spend(items)

    def admit_member(self, queue: str, member: PeerId, items: int, now: float) -> None:
        """Do the same for one member, before `admit`. A publish that `admit` refuses costs the member nothing."""
        if not self.wait_s(now) and (wait_s := self._members.wait_s(member, items, now)):
            raise _too_fast(queue, f"{self.limits.member_publish_per_s:g} messages a second from each member", wait_s)


def _too_fast(queue: str, rate: str, wait_s: float) -> QueueFullError:
    return QueueFullError(
        f"the queue {queue!r} accepts {rate}: publish again after {wait_s:.3f} s, or raise the rate (`dep2p queue "
        "limit`)"
    )


class DeliveryPace:
    """Enforces the limits of a channel."""

    def __init__(self, limits: ChannelLimits = NO_CHANNEL_LIMITS) -> None:
        self.limits: ChannelLimits = limits
        self.resume_at: float | None = None
        """The time from which a channel that has reached its rate delivers again."""
        self._bucket = TokenBucket(limits.deliver_per_s) if limits.deliver_per_s else None

    def allowed(self, now: float) -> int:
        """Return how many messages the channel may deliver now."""
        bucket = self._bucket
        if bucket is None:
            return _UNLIMITED
        count = bucket.available(now)
        self.resume_at = None if count else now + max(_STEP_S, bucket.wait_s(now))
        return count

    def spend(self, count: int) -> None:
        """Count deliveries."""
        if self._bucket is not None:
            self._bucket.spend(count)

    def resumes(self, now: float) -> bool:
        """End the pause when it has expired; return whether it has ended just now."""
        if self.resume_at is None or now < self.resume_at:
            return False
        self.resume_at = None
        return True

    def backoff_s(self, attempts: int) -> float:
        """Return the least delay of a message whose attempt of that number has failed."""
        steps = self.limits.backoff_s
        return steps[min(attempts, len(steps)) - 1] if steps else 0.0

    def is_used_up(self, attempts: int, queue_max: int) -> bool:
        """Whether a message gets no further attempt after this many. ``queue_max``: the queue's ``max_attempts``."""
        most = queue_max if self.limits.max_attempts is None else self.limits.max_attempts
        return 0 < most <= attempts
