"""The broker's part in channels that move between the copies of a capture (docs/spec/capture.md §7).

``owner`` is the label of a requester: that of another member, or any other for a program of this node.
"""

from msgspec.structs import replace

from dep2p.errors import ChannelNotFoundError, OverloadedError
from dep2p.node.queues.broker.absent_consumers import peer_label
from dep2p.node.queues.broker.interfaces import EngineCore, ShadowedChannels
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, ChannelRequest, ChannelsRequest
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.channel_notes import compared_with, log_id, record_of, shadow_note, store_record
from dep2p.protocols.queues.operations.copies import ChannelPlace, ChannelSighting, LocateChannel
from dep2p.protocols.queues.queue import Queue


def _member(engine: EngineCore, queue: Queue, owner: str) -> str:
    if owner.startswith(peer_label("")):
        return owner.removeprefix(peer_label(""))
    captures = engine.captures.get(queue.namespace)
    return "" if captures is None else captures.own


def _shadowed(engine: EngineCore, queue: Queue, channel: str) -> ShadowedChannels | None:
    """Return the shadows of a capture that lacks this channel. Raises OverloadedError until they are loaded."""
    if not queue.options.capture or channel in queue.channels:
        return None
    captures = engine.captures.get(queue.namespace)
    found = None if captures is None else captures.shadowed_channels(queue)
    if found is None and any(name.startswith(shadow_note(channel)) for name in queue.notes):
        raise OverloadedError(
            f"the capturing queue {queue.name!r} has not started yet: try again, or run `dep2p check`"
        )
    return found


async def continue_if_gone(engine: EngineCore, queue: Queue, channel: str, owner: str) -> None:
    """Continue a channel that the requester has consumed at a copy which is gone. Raises ChannelNotFoundError."""
    if (shadowed := _shadowed(engine, queue, channel)) is not None:
        await shadowed.continue_for(channel, _member(engine, queue, owner))


def note_worker(engine: EngineCore, queue: Queue, channel: Channel, owner: str) -> None:
    """Record that the requester's member consumes a channel of a capture."""
    if queue.options.capture and not channel.is_ephemeral and (member := _member(engine, queue, owner)):
        store_record(queue, channel.id, record_of(queue, channel.id).with_worker(member))


def dismiss_if_gone(engine: EngineCore, queue: Queue, channel: str) -> bool:
    """Give up the channels of this name whose copies are gone, and return whether there was one."""
    shadowed = _shadowed(engine, queue, channel)
    return shadowed is not None and shadowed.dismiss(channel)


def with_other_copy(
    engine: EngineCore, namespace: str, request: AdminRequest[AdminReply], error: ChannelNotFoundError
) -> ChannelNotFoundError:
    """Add to the error for a missing channel which other copy has it."""
    if not isinstance(request, ChannelRequest | ChannelsRequest) or request.channel is None:
        return error
    shadowed = _shadowed(engine, engine.registry.find(namespace, request.queue), request.channel)
    for each in () if shadowed is None else shadowed.sightings(request.channel, ""):
        if not each.is_gone:
            return ChannelNotFoundError(f"{error}. Another copy has it: add --peer {each.host}")
    return error


async def locate_channel(engine: EngineCore, queue: Queue, request: LocateChannel, owner: str) -> ChannelPlace:
    """Say what a queue knows about a channel, after continuing the one that the request claims."""
    if not queue.options.capture:
        return ChannelPlace()
    member, shadowed = _member(engine, queue, owner), _shadowed(engine, queue, request.channel)
    if request.claim and shadowed is not None:
        await shadowed.continue_lineage(request.channel, request.claim)
    place = ChannelPlace(
        capture=queue.options.capture,
        is_last_only=queue.options.capture_last,
        log=log_id(queue),
        created_us=queue.begin_us(None),
    )
    channel = queue.channels.get(request.channel)
    if channel is None or queue.is_deleted:
        shadows = () if shadowed is None else shadowed.sightings(request.channel, member)
        return replace(place, shadows=shadows, compared_with=compared_with(queue))
    record = record_of(queue, channel.id)
    if request.is_named and request.claim == record.lineage:
        store_record(queue, channel.id, replace(record, is_named=True))
        engine.changed()
    held = ChannelSighting(
        lineage=record.lineage, log=place.log, moves=record.moves, is_worker=record.has_worker(member)
    )
    return replace(place, held=held)
