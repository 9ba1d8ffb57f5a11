"""Which of the logins that use one client id owns it. Only that one gets what an ACL pattern grants through %c."""

import shlex
from collections.abc import Callable, Sequence
from typing import Final

from dep2p.protocols.mqtt.session import MqttSession

_AFTER_ALL_PARTITIONS: Final = 1 << 48


def _rank_of(session: MqttSession) -> int:
    """Release 0.6.0 stored no rank. It numbered the partitions of persistent sessions in the order of their start."""
    return session.record.rank or session.record.partition or _AFTER_ALL_PARTITIONS


class Namesakes:
    """The sessions of each client id, oldest first."""

    def __init__(self, is_valid: Callable[[str], bool]) -> None:
        """``is_valid``: whether a client can still connect with a login."""
        self._is_valid = is_valid
        self._by_id: dict[str, list[MqttSession]] = {}

    def add(self, session: MqttSession) -> None:
        """Enter a new or a stored session."""
        session.record.rank = _rank_of(session)
        sessions = self._by_id.setdefault(session.client_id, [])
        sessions.append(session)
        sessions.sort(key=_rank_of)

    def remove(self, session: MqttSession) -> None:
        """Forget a session that has ended."""
        self._by_id[session.client_id].remove(session)
        if not self._by_id[session.client_id]:
            del self._by_id[session.client_id]

    def of(self, client_id: str) -> Sequence[MqttSession]:
        """Return the sessions of an id."""
        return self._by_id.get(client_id, ())

    def next_rank(self, client_id: str) -> int:
        """Return the rank of a session that is younger than all others of its id."""
        return 1 + max(map(_rank_of, self.of(client_id)), default=0)

    def other_owner(self, session: MqttSession) -> MqttSession | None:
        """Return the session that owns a session's client id, unless it does so itself."""
        for other in self.of(session.client_id):
            if other is session:
                break
            if self._is_valid(other.record.token):
                return other
        return None


def taken_id_text(owner: MqttSession) -> str:
    """Say why a client lacks the grants of its id, and how it gets them."""
    command = shlex.join(["dep2p", "mqtt", "end-session", "--login", owner.record.token or "-", "--", owner.client_id])
    return (
        "an older session of another login has this client id, so ACL patterns with %c grant this client nothing. "
        f"If that session is no longer needed, run `{command}`"
    )
