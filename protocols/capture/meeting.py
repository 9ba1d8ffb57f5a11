"""Decides at which copy of a capture a worker consumes its channel (docs/spec/capture.md §7). Pure.

A channel exists at one copy. It moves only when that copy is gone for good and all remaining copies answer, since a
silent copy may have continued the channel already. Every worker then asks the oldest copy first, so all workers end up
at the same copy.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

from dep2p.protocols.queues.operations.copies import ChannelPlace, ChannelSighting
from dep2p.types import PeerId


class ChannelQuery(NamedTuple):
    """The channel that a worker wants to consume, and what the worker knows of where that channel was before."""

    queue: str
    channel: str
    is_named: bool
    """Whether the worker passed the channel's name to ``find``. If not, it follows only channels that its member has
    consumed."""
    origin: PeerId | None = None
    """The member whose copy the worker has found or used so far."""
    lineage: str = ""
    """The id of the channel that the worker has consumed so far. A channel keeps this id when it moves to another
    copy."""


class UseChannel(Struct, frozen=True):
    """The worker consumes the channel at ``host``, whose copy has it."""

    host: PeerId


class ContinueChannel(Struct, frozen=True):
    """The channel's copy is gone. The worker asks the remaining copies, ``heirs``, in order until one continues the
    channel."""

    lineage: str
    heirs: list[PeerId]


class AwaitCopy(Struct, frozen=True):
    """The worker must wait until a copy answers, or is gone for good."""

    host: PeerId
    role: Literal["home", "other"]
    """``home``: the awaited copy has the channel. ``other``: that copy may have the channel, or may have continued
    it."""


class RivalChannels(Struct, frozen=True):
    """The worker cannot choose, because the copies at ``hosts`` have, or had, independent channels of the same name."""

    hosts: list[PeerId]


Meeting = UseChannel | ContinueChannel | AwaitCopy | RivalChannels | None
"""The result of `meeting_of`. None means that no copy knows the channel, so the worker creates it."""


class _Lineage(NamedTuple):
    """The latest known location of one channel, which may have moved between copies."""

    host: PeerId
    sighting: ChannelSighting
    is_held: bool
    """Whether ``host`` itself has just answered that it has the channel. Otherwise only a shadow says so."""


def meeting_of(query: ChannelQuery, places: Mapping[PeerId, ChannelPlace], silent: Sequence[PeerId]) -> Meeting:
    """Decide where a worker consumes its channel, from the copies' answers in ``places``. The ``silent`` copies have
    not answered, but are expected back."""
    origin = query.origin
    if origin is not None and origin in places and (held := places[origin].held) and not query.lineage:
        if not held.lineage:
            return UseChannel(origin)
        query = query._replace(lineage=held.lineage)  # it leaves an existing channel only for that one's successor
    found = _wanted(query, _lineages(places), silent)
    if len(found) > 1:
        return RivalChannels(sorted(each.host for each in found))
    if not found:
        return _before_creating(query, places, silent)
    ((host, sighting, is_held),) = found
    if is_held:
        return UseChannel(host)
    if not sighting.is_gone:
        return AwaitCopy(host, "home")
    if others := [peer for peer in silent if peer != host]:
        return AwaitCopy(min(others), "other")
    able = [peer for peer, place in places.items() if place.log and not place.held]
    return ContinueChannel(sighting.lineage, sorted(able, key=lambda peer: (places[peer].created_us, peer)))


def _before_creating(
    query: ChannelQuery, places: Mapping[PeerId, ChannelPlace], silent: Sequence[PeerId]
) -> AwaitCopy | None:
    """Return a silent copy to wait for, since it may know the channel; None if the worker may create the channel."""
    origin = query.origin
    if origin is not None and origin not in places and silent:
        return AwaitCopy(origin, "home") if origin in silent else AwaitCopy(min(silent), "other")
    if query.is_named and places and all(place.log for place in places.values()):
        if strangers := set(silent).difference(*(place.compared_with for place in places.values())):
            return AwaitCopy(min(strangers), "other")
    return None


def _lineages(places: Mapping[PeerId, ChannelPlace]) -> list[_Lineage]:
    """Return the latest location of each channel, leaving out the copies from which it has since moved."""
    found: dict[tuple[str, object], _Lineage] = {}
    for peer, place in sorted(places.items()):
        if place.held is not None:  # nodes that share a store have one log
            found.setdefault((place.held.lineage, place.log or peer), _Lineage(peer, place.held, is_held=True))
    answered = {place.log for place in places.values()}
    shadows = [each for place in places.values() for each in place.shadows if each.log not in answered]
    for each in sorted(shadows, key=lambda each: each.is_gone):  # a copy is gone only if all agree on that
        found.setdefault((each.lineage, each.log), _Lineage(PeerId(each.host), each, is_held=False))
    moves: dict[str, int] = {}
    for _, sighting, _ in found.values():
        moves[sighting.lineage] = max(sighting.moves, moves.get(sighting.lineage, 0))
    return [each for each in found.values() if each.sighting.moves == moves[each.sighting.lineage]]


def _wanted(query: ChannelQuery, found: list[_Lineage], silent: Sequence[PeerId]) -> list[_Lineage]:
    """Return the channels in ``found`` that best match a worker's query.

    The channel that the worker has consumed so far is preferred, then channels whose copies still exist, and then the
    channel at ``query.origin``.
    """
    same = [each for each in found if each.sighting.lineage == query.lineage]
    same = same or [each for each in found if each.host == query.origin and each.is_held]  # it was created again
    if query.lineage and (same or not query.is_named):
        found = same
    elif not query.is_named:
        found = [each for each in found if each.sighting.is_worker]
    if query.origin in silent:  # a channel that has never moved cannot be the one that the silent copy had
        found = [each for each in found if each.host == query.origin or each.sighting.moves]
    found = [each for each in found if not each.sighting.is_gone] or found
    return [each for each in found if each.host == query.origin] or found
