"""Lets a client use any of several sites: its latest connection ends its sessions at the others."""

import math
from collections.abc import Callable, Collection, Mapping

from dep2p.protocols.mqtt.session import MqttSession
from dep2p.protocols.mqtt.site import MqttSite, SiteUpdate


class Failover:
    """Stamps each connection. A stamp exceeds all that this site has seen, so clocks matter only in a partition."""

    def __init__(self, sessions: Mapping[str, MqttSession], end: Callable[[MqttSession, float], None]) -> None:
        self._sessions = sessions
        self._end = end
        self._latest_s = 0.0
        self.peers: Collection[str] = ()
        """The sites that have the same logins. At any other, the same name may be another device."""

    def stamp(self, session: MqttSession, now: float) -> None:
        """Note a new connection."""
        before_s = max(self._latest_s, session.record.connected_at_s)
        self._latest_s = session.record.connected_at_s = max(now, math.nextafter(before_s, math.inf))

    def start_over(self, site: MqttSite) -> None:
        """Tell a site about all sessions."""
        if site.peer in self.peers:
            site.lacks_clients = dict.fromkeys(self._sessions)

    def fill(self, site: MqttSite, update: SiteUpdate, room_bytes: int) -> None:
        """Put the connections that a site has not heard of into an update."""
        while site.lacks_clients and room_bytes > 0:
            if (session := self._sessions.get(site.lacks_clients.popitem()[0])) is not None:
                update.clients[session.client_id] = session.record.token, session.record.connected_at_s
                room_bytes -= len((session.client_id + session.record.token).encode()) + 16

    def receive(self, site: MqttSite, update: SiteUpdate, now: float) -> None:
        """End the sessions whose clients have since connected to a site."""
        for client_id, (login, at_s) in update.clients.items() if site.peer in self.peers else ():
            self._latest_s = max(self._latest_s, at_s)
            session = None if client_id.startswith("$") else self._sessions.get(client_id)  # each site has a $bridge
            if session is not None and session.record.token == login and session.record.connected_at_s < at_s:
                self._end(session, now)
