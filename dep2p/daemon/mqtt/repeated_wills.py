"""Keeps a broker's sessions from getting one will twice, when sites stand in for each other.

A *will* is the message that a site publishes for a client whose connection has broken. Each has an id. A site *lodges*
its clients' wills with the other sites. If it is lost, each of those *releases* them to its own sessions, and one also
publishes them in the realm, *in place of* the lost site. So a will can reach this site's sessions in three ways: by its
own release, from the site that stands in, and from the will's own site, when that returns.

Invariant: only the first of these is delivered, unless the will's site has since sent a retained message on its topic.
The sessions then believe that the client is online, and so the will is news again.
"""

from typing import Final

from cachetools import FIFOCache

from dep2p.daemon.mqtt.headers import will_id_of
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.history.retained.site_tags import is_in_place_of
from dep2p.protocols.mqtt.federation import Federation
from dep2p.protocols.mqtt.packets import MqttMessage

_OVERWRITTEN_MAX: Final = 32_768


class RepeatedWills:
    """Sees each new message that a lane brings for the sessions."""

    def __init__(self, federation: Federation) -> None:
        self._federation = federation
        self._overwritten: FIFOCache[tuple[str, bytes], bool] = FIFOCache(_OVERWRITTEN_MAX)
        """Each site and topic with a retained message that has come after some wills of that site were released."""

    def lets_through(self, arrival: Arrival, message: MqttMessage) -> bool:
        """Record a message, and return whether the sessions get it: False for a will that they get in another way."""
        will_id = will_id_of(arrival.message.headers)
        if will_id and arrival.is_from_client:
            was_overwritten = self._overwritten.pop((arrival.author, message.topic), False)
            return self._take_will(arrival, will_id) or was_overwritten
        if message.retain and (site := self._federation.sites.get(arrival.author)) and site.record.released:
            self._overwritten[arrival.author, message.topic] = True
        return True

    def _take_will(self, arrival: Arrival, will_id: int) -> bool:
        """Return whether this is a will's first way here."""
        for lost in self._federation.sites.values():
            if is_in_place_of(arrival.message.headers, lost.peer):
                # A will that is still lodged here is released when this site finds its site lost, too.
                if will_id in lost.wills or will_id in lost.record.released:
                    return False
                lost.note_released([will_id])  # so that it is skipped when its own site returns with it
        return not self._federation.has_released(arrival.author, will_id)
