"""Decides how long a lane waits for a session whose backlog is full.

A session that makes progress holds the lane up. One that is offline, or *stuck* because it has finished no message for
`_STUCK_S`, loses messages instead, so that it cannot starve the others.
"""

from typing import Final
from weakref import WeakKeyDictionary

import trio

from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.routing import TopicRoute
from dep2p.protocols.mqtt.session import MqttSession, message_bytes

_ROOM_POLL_S: Final = 0.02
_STUCK_S: Final = 10.0


class FullSessions:
    """The full sessions of one broker."""

    def __init__(self) -> None:
        self._stuck: WeakKeyDictionary[MqttSession, int] = WeakKeyDictionary()
        """How many messages each stuck session had finished. It counts as stuck until it finishes another."""

    def to_wait_for(self, route: TopicRoute, message: MqttMessage) -> MqttSession | None:
        """Return a connected session that has no room for a message now, and is making some."""
        size = message_bytes(message)
        for target in route.targets:
            session, backlog = target.session, target.session.backlog
            can_make_room = target.qos and session.outlet is not None and backlog.count
            if can_make_room and not backlog.has_room(size):
                if self._stuck.get(session) != backlog.finished:
                    return session
        return None

    async def wait_for_progress(self, session: MqttSession) -> None:
        """Wait until a session finishes a message or disconnects. After `_STUCK_S`, mark it as stuck instead."""
        finished = session.backlog.finished
        with trio.move_on_after(_STUCK_S):
            while session.outlet is not None and session.backlog.finished == finished:  # noqa: ASYNC110  (only at the bound)
                await trio.sleep(_ROOM_POLL_S)
            return
        self._stuck[session] = finished
