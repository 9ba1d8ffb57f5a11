"""Sends the calls on the result of ``queues.find`` to the copy that has their channel."""

from typing import cast

from msgspec.structs import replace

from dep2p.errors import ChannelNotFoundError, QueueConsumerClosedError, QueueNotFoundError
from dep2p.node.queues.consumer import Consumer
from dep2p.node.queues.distributed.simple_consumer import SIMPLE_REQUESTS
from dep2p.node.queues.following.consumer import open_following
from dep2p.node.queues.following.locator import ChannelHome, ChannelLocator
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.capture.meeting import ChannelQuery
from dep2p.protocols.queues.admin import (
    AdminReply,
    AdminRequest,
    ChannelRequest,
    ChannelsRequest,
    DescribeQueue,
    ReceiveMessages,
)
from dep2p.protocols.queues.operations.stats import ReadStats
from dep2p.types import PeerId


class ChannelFollower:
    """Remembers what ``find`` was asked for, and which member it found."""

    def __init__(self, locator: ChannelLocator, origin: PeerId, queue: str, channel: str | None) -> None:
        self.queue = queue
        self.channel = channel
        self._locator = locator
        self._origin = origin

    def _query(self, channel: str) -> ChannelQuery:
        return ChannelQuery(self.queue, channel, is_named=channel == self.channel, origin=self._origin)

    async def open_consumer(self, channel: str, options: SubscribeOptions) -> Consumer:
        """Open a consumer that follows its channel."""
        return await open_following(self._locator, self._query(channel), options)

    async def host_of(self, channel: str) -> PeerId:
        """Return the member that serves a channel now."""
        self._locator.forget(self._query(channel))
        return (await self._locator.remembered(self._query(channel))).host

    def channel_of(self, request: AdminRequest[AdminReply]) -> str | None:
        """Return the channel that a request follows, or None if it goes to the member that was found.

        Consuming always follows. Administration and descriptions follow only the channel that ``find`` was given.
        """
        if not isinstance(request, ChannelRequest | ChannelsRequest | DescribeQueue | ReadStats):
            return None
        if request.queue != self.queue:
            return None
        if isinstance(request, SIMPLE_REQUESTS):
            return request.channel
        if isinstance(request, DescribeQueue | ReadStats) or request.channel == self.channel:
            return self.channel
        return None

    async def ask[R: AdminReply](self, channel: str, request: AdminRequest[R]) -> R:
        """Send a request to the copy that has a channel. Search again if that copy has lost the channel."""
        query = self._query(channel)
        if type(request) not in SIMPLE_REQUESTS:
            self._locator.forget(query)
        home = await self._locator.remembered(query)
        try:
            return await self._ask_at(home, request)
        except (ChannelNotFoundError, QueueNotFoundError, QueueConsumerClosedError) as error:
            if not self._locator.forget(query):
                raise
            later = await self._locator.remembered(query)
            if later.host == home.host and isinstance(error, QueueConsumerClosedError):
                raise
        return await self._ask_at(later, request)

    async def _ask_at[R: AdminReply](self, home: ChannelHome, request: AdminRequest[R]) -> R:
        broker = self._locator.broker_at(home.host)
        if not isinstance(request, ReceiveMessages):
            return await broker.ask(request)
        # As in a shard, the receive must not create a channel that has been deleted there since the search.
        receive = replace(request, from_start=request.from_start or home.starts_over, of_distributed=bool(home.held))
        return cast(R, await broker.ask(receive))
