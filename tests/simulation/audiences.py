"""Compares each audience that a node takes from its cache with a fresh one, since a stale one loses messages."""

from unittest.mock import patch

from msgspec.structs import asdict

from dep2p.node.delivery.accepting.audience_cache import AudienceCache
from dep2p.node.delivery.accepting.audience_finder import BrokerShares, ProgramPublish
from dep2p.testing.virtual_time import machine


def _fresh(finder, publish):
    if isinstance(publish, ProgramPublish):
        return finder.of_program(publish).audience
    # No audience is cached that has asked the broker, so any answer must give the same one.
    shares = None if publish.served is None else BrokerShares(publish.served, lambda _peer, _group: True)
    return finder.of_client(publish, shares).audience


def compared_audiences(history):
    """Return a context manager in which each stale audience is noted as a failure of its machine."""
    get = AudienceCache.get

    def compared_get(cache, publish):
        if (cached := get(cache, publish)) is None:
            return None
        fresh = _fresh(cache._finder, publish)
        if cache._finder.still_holds(cache._entries[publish].found):
            is_stale = fresh != cached
        else:  # it ends within a moment, and until then it must only leave no reader out
            is_stale = not ({*fresh.readers} <= {*cached.readers} and fresh.groups.keys() <= cached.groups.keys())
        if is_stale:
            fields = {name: (was, now) for name, was in asdict(cached).items() if (now := getattr(fresh, name)) != was}
            history.note(machine.get(), "failed", detail=f"a stale audience of {publish.topic}: {fields}")
        return cached

    return patch.object(AudienceCache, "get", compared_get)
