"""Handshakes of one realm that this node initiates, and the connections that are verified in it."""

import copy
import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio
from cachetools import FIFOCache

from dep2p.base.flag import Flag
from dep2p.base.limits import Limits
from dep2p.errors import (
    Dep2pError,
    NotInRealmError,
    NotMemberError,
    ProtocolNotSupportedError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.host.interface import Connection, with_round_trips
from dep2p.node.realm.handshake_responder import RealmResponder, drive, end_stream
from dep2p.protocols.realm.handshake import (
    AUTH_PROTOCOL,
    HandshakeChannel,
    HandshakeFailed,
    HandshakeInitiator,
    PeerOffer,
    PeerTooOldError,
    check_features,
    too_old_text,
)
from dep2p.protocols.realm.keys import RealmKeys
from dep2p.types import PeerId, Rng

_TOO_OLD_S: Final = 1_800.0
"""How long a peer that was refused for its release is reported. One that still runs tries again before that."""
_TOO_OLD_MAX: Final = 1_024

_logger = logging.getLogger("dep2p.realm")


@dataclass(slots=True)
class Verified:
    """A connection whose peer proved itself."""

    connection: Connection
    features: frozenset[str]
    level: int
    unlinked_since: float
    """When it was last seen without a members stream, by the clock of trio."""


@dataclass(slots=True)
class Attempt:
    """A handshake that this side initiates; any number of tasks may wait for it."""

    connection: Connection
    over: trio.Event = field(default_factory=trio.Event)
    error: Dep2pError | None = None


class AdmissionGate(Protocol):
    """The step between a proof of the realm's secret and a verified connection; it calls `Handshakes.admit`."""

    @property
    def has_ledger(self) -> bool: ...

    def proved(self, connection: Connection, offer: PeerOffer) -> None: ...

    async def wait_for_admission(self, connection: Connection) -> None: ...


class Handshakes:
    """Initiates handshakes, and remembers which connections are verified; `RealmResponder` answers those of others."""

    def __init__(
        self,
        keys: RealmKeys,
        limits: Limits,
        *,
        responder: RealmResponder,
        features: Sequence[str],
        rng: Rng,
        counts: Counter[str],
        admission: AdmissionGate,
    ) -> None:
        """``admission`` gets a connection in the step in which its peer proves the secret, before any later byte."""
        self._by_peer: dict[PeerId, dict[int, Connection]] = {}
        self.verified: dict[int, Verified] = {}
        self.keys = keys
        self._own = responder.own
        self._limits = limits
        self._features = check_features(features)
        self._rng = rng
        self._counts = counts
        self._admission = admission
        self._responder = responder
        self._attempts: dict[int, Attempt] = {}
        self._too_old_at: FIFOCache[PeerId, float] = FIFOCache(_TOO_OLD_MAX)
        self._nursery: trio.Nursery | None = None
        self._one_over = Flag(trio.Event)

    def use(self, nursery: trio.Nursery | None) -> None:
        """Run attempts in this nursery from now on; None: no more attempts."""
        self._nursery = nursery

    @property
    def has_ledger(self) -> bool:
        """Whether the realm's secret alone admits no peer."""
        return self._admission.has_ledger

    @property
    def at_work(self) -> int:
        """Handshakes in progress, inbound ones of all realms included."""
        return self._responder.at_work + len(self._attempts)

    def connections(self, peer: PeerId) -> list[Connection]:
        """The verified connections to the peer, the oldest first."""
        return list(self._by_peer.get(peer, {}).values())

    def connection(self, peer: PeerId) -> Connection | None:
        """The live verified connection to the peer that is not superseded; else the one that was verified last."""
        found: Connection | None = None
        for connection in self.connections(peer):
            if not connection.is_closed:
                found = connection
                if not connection.is_superseded:
                    break
        return found

    async def settle(self, connection: Connection, *, again: bool = False) -> None:
        """Return when the connection is verified; initiates a handshake unless one is under way.

        ``again``: prove anew even if it is verified. Raises ProtocolNotSupportedError, NotMemberError,
        StreamClosedError, RequestTimeoutError, or another WireError that the peer answered with. Cancelling the caller
        does not end the handshake, which others may wait for.
        """
        if connection.id in self.verified and not again:
            await trio.lowlevel.checkpoint()
            return
        attempt = self._attempts.get(connection.id)
        if attempt is None:
            if self._nursery is None:
                raise NotInRealmError("this node is not in the realm any more")
            attempt = self._attempts[connection.id] = Attempt(connection)
            self._nursery.start_soon(self._initiate, attempt)
        await attempt.over.wait()
        if attempt.error is not None:
            raise copy.copy(attempt.error)
        await self._admission.wait_for_admission(connection)

    async def all_over(self) -> None:
        """Wait until no handshake is in progress in either role; bounded by their deadlines if none is let in."""
        while self._attempts:
            await self._one_over.wait()
        await self._responder.all_over()

    def _note_over(self) -> None:
        self._one_over.pulse()

    async def wait_for_attempt(self, connection: Connection) -> None:
        """Wait until no handshake that this side initiated is under way on the connection; bounded by its deadline."""
        attempt = self._attempts.get(connection.id)
        if attempt is not None:
            await attempt.over.wait()

    async def _initiate(self, attempt: Attempt) -> None:
        connection = attempt.connection
        try:
            stream = await connection.open_stream(AUTH_PROTOCOL, timeout_s=self._limits.stream_open_timeout_s)
            core = HandshakeInitiator(
                self.keys,
                HandshakeChannel(self._own, connection.peer, connection.channel_binding),
                features=self._features,
                rng=self._rng,
                now=trio.current_time(),
                timeout_s=with_round_trips(self._limits.handshake_timeout_s, 2, connection),
                has_ledger=self.has_ledger,
            )
            verdict = await drive(
                stream, core, core.start(), trio.Event(), lambda proved: self.verify(connection, proved.offer)
            )
            if isinstance(verdict, HandshakeFailed):
                attempt.error = verdict.error
                # The streams of a connection that ends are lost a few steps before it counts as closed.
                if connection.is_closed or verdict.is_lost:
                    attempt.error = StreamClosedError(f"the connection to {connection.peer} ended in the handshake")
                elif isinstance(verdict.error, PeerTooOldError):
                    self.note_too_old(connection.peer)
                elif verdict.by_peer and not isinstance(verdict.error, NotMemberError):
                    self._counts["handshake_failed"] += 1
                    self._counts["handshake_failed_protocol"] += 1
        except (ProtocolNotSupportedError, StreamClosedError, RequestTimeoutError) as error:
            attempt.error = copy.copy(error)  # its traceback would form a cycle with this frame
            return
        except trio.Cancelled:
            attempt.error = NotInRealmError("this node left the realm")
            raise
        finally:
            # The verdict is final here; no waiting caller depends on the stream's close.
            del self._attempts[connection.id]
            attempt.over.set()
            self._note_over()
        await end_stream(stream, self._limits.close_timeout_s)

    def verify(self, connection: Connection, offer: PeerOffer) -> None:
        """The peer proved itself on the connection."""
        if connection.is_closed:
            return
        self._counts["handshake_ok"] += 1
        self._too_old_at.pop(connection.peer, None)
        self._admission.proved(connection, offer)

    def note_too_old(self, peer: PeerId) -> None:
        """The peer proved itself, and was refused for its release."""
        if not self.too_old():  # one line for a whole fleet
            _logger.warning("%s", too_old_text(peer))
        self._too_old_at[peer] = trio.current_time()

    def too_old(self) -> list[PeerId]:
        """Return the peers that were refused for their release lately, and have not been accepted since."""
        since = trio.current_time() - _TOO_OLD_S
        return [peer for peer, at in self._too_old_at.items() if at > since]

    def revoke(self, connection: Connection) -> bool:
        """Count the connection as not verified; return whether that is new."""
        if self.verified.pop(connection.id, None) is None:
            return False
        of_peer = self._by_peer[connection.peer]
        del of_peer[connection.id]
        if not of_peer:
            del self._by_peer[connection.peer]
        return True

    def admit(self, connection: Connection, offer: PeerOffer) -> bool:
        """Count the connection as verified; return whether that is new."""
        known = self.verified.get(connection.id)
        if known is not None:
            known.features, known.level = frozenset(offer.features), offer.level
            return False
        self.verified[connection.id] = Verified(connection, frozenset(offer.features), offer.level, trio.current_time())
        self._by_peer.setdefault(connection.peer, {})[connection.id] = connection
        attempt = self._attempts.get(connection.id)
        if attempt is not None:
            attempt.over.set()
        return True
