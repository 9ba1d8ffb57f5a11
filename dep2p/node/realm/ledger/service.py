"""The trio shell of admission: it stands between the handshake and a verified connection.

`RealmAdmission` decides, and `AdmissionService` performs its effects and stores the ledger. The service is *loaded* by
`load`, *running* from `start` (`_nursery`), *stopped* by `stop`, after which it signs nothing, and *ended* by `end`.

A connection whose peer has proved the realm's secret is in `_proved`. If neither end has a ledger, it is verified at
once. Otherwise the ends compare their ledgers on a *link*, a stream for that purpose, and the connection is:

- *Waiting*: its link is opening, or the core has no verdict yet.
- *Admitted* (`is_admitted`): the core admits one of its links, and the owner has been told.
- *Refused*: one end does not admit the other, and `refusal` says why. A later change of the ledger can still admit it.
- *Failed* (`failure`): its last link has ended. That ends the admission, since the peer would hear of no removal.

Each change of a stored ledger raises `_version`. `_signed_version` is the last that this node has signed, and
`_saved_version` the last whose write has ended. Messages and verdicts wait in `_held`, in order, until the write of
what this node has signed has ended, so that a crash does not make it forget an entry that others know. They go out
anyway after a failed write, which is retried, and beyond `HELD_MAX`, because a removal must spread.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

import trio

from dep2p.base.files.presence import exists
from dep2p.base.flag import Flag
from dep2p.base.limits import Limits, limits_in_force
from dep2p.base.seams import threads
from dep2p.calls.credentials import Realm
from dep2p.control.losses import LEDGER_CHANGES
from dep2p.errors import (
    Dep2pError,
    NotInRealmError,
    NotMemberError,
    RealmFileError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.errors.outside_text import one_line
from dep2p.host.interface import ByteStream, Connection, Host, with_round_trips
from dep2p.node.realm.ledger.file import (
    StoredLedger,
    append_joins,
    delete_ledger,
    load_ledger,
    outdated_mark,
    save_ledger,
)
from dep2p.node.realm.ledger.links import LedgerLinks
from dep2p.node.realm.ledger.report import regained_text
from dep2p.protocols.realm.handshake import LEDGER_FEATURE, PeerOffer
from dep2p.protocols.realm.ledger.admission import CATCH_UP_S, RealmAdmission
from dep2p.protocols.realm.ledger.effects import (
    AdmissionEffect,
    LedgerChanged,
    LinkBroken,
    LinkJudged,
    RealmTime,
    SealEnvelopes,
    SendLedger,
)
from dep2p.protocols.realm.ledger.entries import LedgerEntry
from dep2p.protocols.realm.ledger.messages import LedgerMessage, ledger_protocol
from dep2p.protocols.realm.ledger.signer import EnvelopesDraft, InviteTicket, LedgerSigner
from dep2p.types import PeerId
lazy from dep2p.protocols.realm.ledger.leaf import SUBJECTS_MAX

LINKS_PER_CONNECTION_MAX: Final = 2
UNLISTED_LINKS_MAX: Final = 32
"""The most links from peers not in the ledger. Beyond it, the oldest without an open invite end first."""
INTRODUCTION_S: Final = 10.0
INTRODUCTION_BYTES: Final = 4_096
"""A link counts towards `UNLISTED_LINKS_MAX` once it is this old or has brought this much: a fleet enrols at once."""
NEED_TIMEOUT_S: Final = 5.0
LARGE_LEDGER_ENTRIES: Final = 128
"""Above it, joins are appended to the stored ledger, and the node's services hear of them once a second."""
HELD_MAX: Final = 4_096
"""Messages that wait for the disk; beyond it they go out, since a removal must spread."""
_TICK_S: Final = 15.0
_REFUSED_TICK_S: Final = 1.0
"""The recheck interval while a connection is not admitted. The cause may be this node's clock, and no event signals its
correction.
"""
_CLOCK_TIMEOUT_S: Final = 2.0
"""Seconds for which a change waits for members to report their time."""
_UNSENT_BYTES: Final = 1_048_576
"""Unsent bytes of a link, besides three times the size of the ledger."""
_UNWITNESSED: Final = (
    "is on hold until this node, which was offline, has heard from another member: "
    "start one, or wait for at most realm_witnesses_timeout_s"
)
_RESTORED: Final = (
    "is on hold until this node, which was restored from a backup, has heard from other members: start them, or "
    "`dep2p realm remove` those that are gone for good. Otherwise wait for realm_witnesses_timeout_s, or restart with "
    "a lower one"
)
_SET_BACK: Final = (
    "this node was set back to an older copy, so removed members may be back. Check `dep2p realm ledger`, and repeat "
    "each later `dep2p realm remove`, `withdraw` and `admit`"
)
_DISAGREES: Final = (
    "has a different ledger: compare `dep2p realm ledger`; the node with the wrong one must leave and rejoin"
)

_logger = logging.getLogger("dep2p.realm")


class AdmissionOwner(Protocol):
    """The membership, as admission uses it."""

    def is_verified(self, connection: Connection) -> bool: ...

    async def wait_for_handshake(self, connection: Connection) -> None: ...

    def admitted(self, connection: Connection, offer: PeerOffer) -> None: ...

    def link_refused(self, connection: Connection, *, is_gone: bool) -> None: ...

    def ledger_changed(self) -> None: ...

    async def seek_witnesses(self, nonce: bytes) -> None: ...

    def report_loss(self, what: str, cause: str) -> None: ...


@dataclass(slots=True)
class _Proved:
    """A connection whose peer has proved the realm's secret."""

    connection: Connection
    offer: PeerOffer
    links: dict[int, None] = field(default_factory=dict[int, None])
    is_opening: bool = False
    is_admitted: bool = False
    failure: Dep2pError | None = None
    changed: trio.Event = field(default_factory=trio.Event)

    def wake(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


class AdmissionService:
    """Runs `RealmAdmission` for one membership, and keeps its ledger on disk."""

    def __init__(
        self,
        core: RealmAdmission,
        realm: Realm,
        host: Host,
        limits: Limits,
        owner: AdmissionOwner,
        *,
        path: Path | None,
        wall_clock_s: Callable[[], float],
    ) -> None:
        self.core = core
        self.learned_s: dict[PeerId, float | None] = {}
        """When this node took each removal, in Unix seconds; None for one of an earlier run."""
        self.on_first_link: Callable[[], None] = lambda: None
        """Called when a peer awaits its admission while this node has no admitted connection."""
        self._realm = realm
        self._host = host
        self._limits = limits
        self._owner = owner
        self._path = path
        self._wall_clock_s = wall_clock_s
        self._protocol = ledger_protocol(realm.realm_id)
        self._links = LedgerLinks(self, core.counts)
        self._proved: dict[int, _Proved] = {}
        self._nursery: trio.Nursery | None = None
        self._is_loaded = self._had_ledger = False
        self._logged_epoch: bytes | None = None
        self._logged_regained: list[PeerId] = []
        self._timer = trio.CancelScope()
        self._has_logged_hold = False
        self._sought_nonce = self._unsought_nonce = b""
        """The last wait for witnesses whose search has begun, and the last whose search has ended."""
        self._mark: Path | None = None
        """The `outdated_mark` of the stored ledger, while it exists."""
        self._held: deque[tuple[int, SendLedger | LinkJudged]] = deque()
        """Effects in order, each with the version that must be on disk first."""
        self._version = self._signed_version = self._saved_version = 0
        self._save_due = Flag(trio.Event)
        self._saved = Flag(trio.Event)
        self._save_failure: str | None = None
        self._answered = Flag(trio.Event)
        self._unsaved_joins: list[LedgerEntry] | None = None
        """None when the whole ledger has to be written."""
        self._has_appended = self._has_unreported_joins = False
        self._strangers: dict[int, float] = {}
        """The links whose peers were not listed when they opened, and that time."""
        self._draft: EnvelopesDraft | None = None

    def time(self) -> RealmTime:
        """Return this moment."""
        return RealmTime(trio.current_time(), int(self._wall_clock_s() * 1000))

    # Running

    async def load(self) -> None:
        """Read the stored ledger, unless that is done."""
        if not self._is_loaded:
            stored = None if self._path is None else await threads.run_sync(load_ledger, self._path)
            self._is_loaded = True
            if stored is not None:
                self.core.restore(stored.entries, stored.keys, self.time())
            if self._path is not None and exists(outdated_mark(self._path)):
                self._mark = outdated_mark(self._path)
                self.core.mark_outdated()
            if self._realm.is_leaf and not self._realm.founding:
                self.core.become_leaf()

    async def start(self, nursery: trio.Nursery) -> None:
        """Load the ledger, and serve until the nursery ends; call `stop` before that, and `end` after it."""
        core, realm = self.core, self._realm
        await self.load()
        self.learned_s = dict.fromkeys(core.ledger.removals)
        self._nursery = nursery
        if realm.founding and not core.ledger.entries:
            for entry in realm.founding:
                core.ledger.add(entry, self.time().now_ms)
            self._perform(core.signed(self.time()))
        self.present(realm.ticket, realm.member_name)
        self._perform(core.settle(self.time()))
        self._host.restrict(self._protocol, self)
        self._host.set_stream_handler(self._protocol, self._serve)
        nursery.start_soon(self._tick)
        if self._path is not None:
            nursery.start_soon(self._save_changes, self._path)

    def stop(self) -> None:
        """Start no further task, and sign nothing more."""
        self._nursery = None
        self._wake_waiters()

    def end(self, *, has_left: bool) -> None:
        """End all links. Delete the ledger of a realm that this node has left; else store what is not stored."""
        self._host.restrict(self._protocol, None)
        self._host.remove_stream_handler(self._protocol)
        for proved in list(self._proved.values()):
            self.disconnected(proved.connection)
        try:
            if self._path is not None and has_left:
                delete_ledger(self._path)
            elif self._path is not None and (
                self._saved_version < self._version or self._save_failure or self._has_appended
            ):
                save_ledger(self._path, self._stored())
        except OSError as error:
            self._note_save_failure(error)
        self._saved_version = self._version
        self._saved.set()

    def present(self, ticket: InviteTicket | None, name: str = "") -> None:
        """Ask for admission by an invite, if there is one, and propose a name for this node."""
        if ticket is not None:
            self._perform(self.core.present(ticket, self.time(), name))

    async def sign[T](self, act: Callable[[LedgerSigner], T]) -> T:
        """Sign entries, which count here at once, and wait until they are on disk.

        Raises what ``act`` raises, NotInRealmError, or RealmFileError when the disk refuses.
        """
        await trio.lowlevel.checkpoint()
        if self._nursery is not None:
            await self._check_clock()
        if self._nursery is None:
            raise NotInRealmError(f"this node is not in the realm {self._realm.name!r}")
        try:
            result = act(self.core.signer(self.time()))
        finally:
            self._perform(self.core.signed(self.time()))
        await self._wait_for_envelopes()
        version = self._version
        while self._saved_version < version:
            await self._saved.wait()
        if self._save_failure is not None:
            raise RealmFileError(f"the change is in effect and is being sent to members, but {self._save_failure}")
        return result

    async def _wait_for_envelopes(self) -> None:
        while self.core.is_sealing and self._nursery is not None:
            await self._answered.wait()

    async def _seal(self) -> None:
        while (draft := self._draft) is not None:
            entry = await threads.run_sync(draft.sign, abandon_on_cancel=True)
            self._perform(self.core.sealed(draft, entry, self.time()))
            self._draft = None if self._draft is draft else self._draft
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._answered.pulse()

    def knows(self, subject: str) -> bool:
        """Whether this node has what the ledger says about a peer id or a name. Only a leaf may have to ask."""
        leaf = self.core.leaf
        return leaf is None or not self.has_ledger or leaf.knows(subject)

    def want(self, subjects: Iterable[str]) -> None:
        """On a leaf, fetch and follow the certificates for these peer ids or names."""
        if self.core.leaf is not None and (unknown := [each for each in subjects if not self.knows(each)]):
            self.core.leaf.want(unknown)
            self._timer.cancel()

    async def need(self, subjects: Iterable[str]) -> None:
        """Do as `want`, and wait for the hub's answer, for `NEED_TIMEOUT_S` and a few round trips."""
        waiting = list(subjects)
        hub = next((each.connection for each in self._proved.values()), None)
        with trio.move_on_after(with_round_trips(NEED_TIMEOUT_S, 3, hub)):
            while (waiting := [each for each in waiting if not self.knows(each)]) and self._nursery is not None:
                self.want(waiting[: SUBJECTS_MAX // 2])
                await self._answered.wait()

    @property
    def is_stale(self) -> bool:
        """Whether new epochs have stopped. A leaf then tries another hub: its own may be hiding its removal."""
        return self.core.is_stale(self.time())

    async def wait_for_news(self, is_needed: Callable[[], bool]) -> None:
        """While ``is_needed``, wait until this node has all keys that its neighbours have sent. It has no timeout."""
        if self._nursery is not None:
            self._perform(self.core.ask_for_news(self.time()))
        while self._nursery is not None and self.core.awaits_news and is_needed():
            await self._answered.wait()

    async def _check_clock(self) -> None:
        self._perform(self.core.check_clock(self.time()))
        with trio.move_on_after(_CLOCK_TIMEOUT_S):
            while self.core.awaits_clocks:
                await self._answered.wait()

    def problems(self) -> list[str]:
        """Return a sentence for each thing that an operator has to fix."""
        doubt = self.core.clock_doubt(self.time())
        stopped = "; until then this admin cannot renew or invite members" * self.core.ledger.is_admin(
            self._host.peer_id
        )
        return [
            *([f"{doubt}: correct whichever clock is wrong{stopped}"] if doubt else []),
            *([] if self._save_failure is None else [self._save_failure]),
            *(f"{peer} does not admit this node: {one_line(why)}" for peer, why in self.core.refused_by().items()),
            *(f"{peer} {_DISAGREES}" for peer in self.core.disagreeing(trio.current_time())),
        ]

    def holds(self) -> list[str]:
        """Return a sentence for each peer that waits until this node has heard from other members."""
        return [self._hold_text(peer) for peer in self.core.waiting_for_witnesses()]

    async def _tick(self) -> None:
        while True:
            time = self.time()
            is_refusing = any(each.links and not each.is_admitted for each in self._proved.values())
            tick_s = _REFUSED_TICK_S if is_refusing else _TICK_S
            with trio.move_on_at(min(time.now + tick_s, self.core.next_deadline(time))) as self._timer:
                await trio.sleep_forever()
            self._perform(self.core.settle(self.time()))
            self._end_surplus_links()
            if self._has_unreported_joins:
                self._has_unreported_joins = False
                self._owner.ledger_changed()
            if self._save_failure is not None:
                self._save_due.set()

    async def _save_changes(self, path: Path) -> None:
        while True:
            await self._save_due.wait()
            self._save_due.clear()
            version, joins, self._unsaved_joins = self._version, self._unsaved_joins, []
            self._has_appended = joins is not None
            try:
                if joins is None:
                    await threads.run_sync(save_ledger, path, self._stored())
                else:
                    await threads.run_sync(append_joins, path, joins)
                self._save_failure = None
            except OSError as error:
                self._unsaved_joins = None
                self._note_save_failure(error)
            self._saved_version = version
            self._saved.pulse()
            self._release()
            self._remove_mark()

    def _remove_mark(self) -> None:
        """Let the next start be an ordinary one, once all that the witnesses have sent is on disk."""
        if self._mark is None or self.core.is_outdated:
            return
        if self._saved_version == self._version and self._save_failure is None:
            with suppress(OSError):  # then the next start waits once more
                self._mark.unlink()
            self._mark = None

    def _stored(self) -> StoredLedger:
        return StoredLedger(list(self.core.ledger.entries.values()), list(self.core.keyring.keys.values()))

    def _note_save_failure(self, error: OSError) -> None:
        text = (
            f"this node cannot write the ledger {self._path} ({error.strerror}): free some disk space before restarting"
        )
        if self._save_failure is None:
            _logger.error("%s", one_line(text))
        self._save_failure = text
        self.core.counts["save_failures"] += 1

    # Connections

    @property
    def has_ledger(self) -> bool:
        """Whether the realm's secret alone admits no peer."""
        return self.core.has_ledger

    def proved(self, connection: Connection, offer: PeerOffer) -> None:
        """Take a connection whose peer has proved the realm's secret; admit it now, later, or never."""
        proved = self._proved.setdefault(connection.id, _Proved(connection, offer))
        proved.offer = PeerOffer(tuple(each for each in offer.features if each != LEDGER_FEATURE), offer.level)
        proved.failure, proved.is_admitted = None, False
        peer_has_ledger = LEDGER_FEATURE in offer.features
        if not self.has_ledger and not peer_has_ledger:
            self._owner.admitted(connection, proved.offer)
        elif self.has_ledger and (connection.direction == "outbound" or not peer_has_ledger):
            self._open_link(proved)
        self._review(proved)
        if self.has_ledger and not any(each.is_admitted for each in self._proved.values()):
            self.on_first_link()

    async def wait_for_admission(self, connection: Connection) -> None:
        """Wait until the connection is verified. Raises NotMemberError, StreamClosedError, RequestTimeoutError."""
        with trio.move_on_after(with_round_trips(CATCH_UP_S + self._limits.handshake_timeout_s, 6, connection)):
            while not self._owner.is_verified(connection):
                proved = self._proved.get(connection.id)
                if proved is None or isinstance(proved.failure, StreamClosedError):
                    raise StreamClosedError(f"the ledger stream to {connection.peer} ended")
                refusal = self.refusal(connection)
                if refusal is not None:
                    raise NotMemberError(refusal)
                await proved.changed.wait()
            return
        if connection.peer in self.core.waiting_for_witnesses():
            raise RequestTimeoutError(self._hold_text(connection.peer))
        raise RequestTimeoutError(
            f"the comparison of ledgers with {connection.peer} took too long; `dep2p status` there may say why"
        )

    def refusal(self, connection: Connection) -> str | None:
        """Return why one end of the connection does not admit the other; None while neither refuses."""
        proved = self._proved.get(connection.id)
        if proved is None:
            return None
        if isinstance(proved.failure, NotMemberError):
            return str(proved.failure)
        return next((one_line(text) for link in proved.links if (text := self.core.refusal(link))), None)

    def is_refused_for_removal(self, connection: Connection) -> bool:
        """Whether a `refusal` is due to the removal of either end, of which this node may know only by that refusal."""
        proved = self._proved.get(connection.id)
        return proved is not None and any(map(self.core.is_refused_for_removal, proved.links))

    async def wait_for_verdict(self, connection: Connection) -> None:
        """Wait while the peer's verdict may be on its way: its other streams can overtake it."""
        proved = self._proved.get(connection.id)
        with trio.move_on_after(self._limits.handshake_timeout_s):
            while proved and not proved.is_admitted and any(self.core.admits(link) for link in proved.links):
                await proved.changed.wait()

    def disconnected(self, connection: Connection) -> None:
        """Forget a connection."""
        proved = self._proved.pop(connection.id, None)
        if proved is not None:
            for link in proved.links:
                self.core.closed(link)
                self._links.end(link)
            proved.wake()
            self._wake_waiters()

    def is_open(self, connection: Connection) -> bool:
        """For the host: whether the ledger's protocol shows on the connection."""
        return connection.id in self._proved

    async def wait_for_attempt(self, connection: Connection) -> None:
        """For the host, before it says that it does not speak a protocol."""
        await self._owner.wait_for_handshake(connection)

    def _open_link(self, proved: _Proved) -> None:
        if self._nursery is not None and not proved.links and not proved.is_opening:
            proved.is_opening = True
            self._nursery.start_soon(self._open, proved)

    async def _open(self, proved: _Proved) -> None:
        connection = proved.connection
        try:
            stream = await connection.open_stream(self._protocol, timeout_s=self._limits.stream_open_timeout_s)
        except Dep2pError as error:
            self._fail(proved, StreamClosedError(str(error)))
            return
        finally:
            proved.is_opening = False
        await self._run_link(stream)

    async def _serve(self, stream: ByteStream) -> None:
        if stream.connection.id not in self._proved:
            await self._owner.wait_for_handshake(stream.connection)
        await self._run_link(stream)

    async def _run_link(self, stream: ByteStream) -> None:
        proved = self._proved.get(stream.connection.id)
        if proved is None or len(proved.links) >= LINKS_PER_CONNECTION_MAX:
            self.core.counts["ledger_link_refused"] += 1
            stream.reset()
            return
        await self._links.run(stream)

    def _fail(self, proved: _Proved, error: Dep2pError) -> None:
        if proved.links:
            return
        proved.failure, proved.is_admitted = error, False
        connection = proved.connection
        is_wanted = self._owner.is_verified(connection) or connection.direction == "outbound"
        self._owner.link_refused(connection, is_gone=isinstance(error, NotMemberError) or not is_wanted)
        proved.wake()

    # Calls of `LedgerLinks`

    def link_opened(self, link: int, connection: Connection) -> None:
        """Begin the comparison."""
        proved = self._proved[connection.id]
        proved.links[link] = proved.failure = None
        if self._is_stranger(connection):
            self._strangers[link] = trio.current_time()
        is_verified = self._owner.is_verified(connection)
        self._perform(
            self.core.opened(
                link,
                connection.peer,
                self.time(),
                is_verified=is_verified,
                features=proved.offer.features,
                is_dialed=connection.direction == "outbound",
            )
        )

    def link_grew(self, link: int, received_bytes: int) -> None:
        """Count an unlisted peer's link as soon as it takes memory."""
        if received_bytes > INTRODUCTION_BYTES and self._strangers.get(link, -math.inf) > -math.inf:
            self._strangers[link] = -math.inf
            self._end_surplus_links()

    def _end_surplus_links(self) -> None:
        for link in list(self._strangers):
            connection = self._links.connection(link)
            if connection is None or not self._is_stranger(connection):
                del self._strangers[link]
        counted = [link for link, at in self._strangers.items() if trio.current_time() - at >= INTRODUCTION_S]
        for link in sorted(counted, key=self.core.is_expected)[:-UNLISTED_LINKS_MAX]:
            self._links.end(link, "surplus")

    def _is_stranger(self, connection: Connection) -> bool:
        return connection.peer not in self.core.roster.listed and not self._owner.is_verified(connection)

    def link_message(self, link: int, message: LedgerMessage) -> None:
        """Act on a message."""
        self._perform(self.core.received(link, message, self.time()))
        self._wake_waiters()

    def link_closed(self, link: int, connection: Connection) -> None:
        """End the admission with its last link: the peer would hear of no removal."""
        self.core.closed(link)
        self._wake_waiters()
        self._strangers.pop(link, None)
        self._timer.deadline = min(self._timer.deadline, self.core.next_deadline(self.time()))
        proved = self._proved.get(connection.id)
        if proved is not None:
            proved.links.pop(link, None)
            self._fail(proved, StreamClosedError("the ledger stream ended"))

    # Effects

    def _perform(self, effects: Sequence[AdmissionEffect]) -> None:
        if self.core.has_lost_changes:
            self.core.has_lost_changes = False
            self._owner.report_loss(LEDGER_CHANGES, _SET_BACK)
        for effect in effects:
            match effect:
                case LedgerChanged():
                    self._on_changed(effect)
                case SealEnvelopes():
                    if self._draft is None and self._nursery is not None:
                        self._nursery.start_soon(self._seal)
                    self._draft = effect.draft
                case LinkBroken():
                    _logger.debug("a ledger stream ends: %s", effect.error)
                    self._links.end(effect.link, "broken")
                case _:
                    self._held.append((self._signed_version, effect))
        self._release()
        self._timer.deadline = min(self._timer.deadline, self.core.next_deadline(self.time()))
        if self._nursery is not None and self._sought_nonce != self.core.witness_nonce:
            self._sought_nonce = self.core.witness_nonce
            self._nursery.start_soon(self._seek_witnesses, self._sought_nonce)
        self._log_hold()
        self._remove_mark()
        if any(isinstance(each, LinkJudged) for each in effects):  # also by a deadline, without a message
            self._wake_waiters()

    async def _seek_witnesses(self, nonce: bytes) -> None:
        await self._owner.seek_witnesses(nonce)
        if nonce == self._sought_nonce:
            self._unsought_nonce = nonce
            self._log_hold()

    def give_up_witnesses(self) -> None:
        """Go on without further witnesses, since all other members are absent."""
        self._perform(self.core.give_up_witnesses(self.time()))

    def held_for_long(self) -> list[PeerId]:
        """Return the peers that wait for this node's witnesses, unless a search may end that soon."""
        return self.core.waiting_for_witnesses() if self._unsought_nonce == self._sought_nonce else []

    def _log_hold(self) -> None:
        """Say once for each return why a connected member is not heard yet."""
        on_hold = self.held_for_long()
        if on_hold and not self._has_logged_hold:
            _logger.warning("%s", self._hold_text(on_hold[0]))
        self._has_logged_hold = bool(on_hold)

    def _hold_text(self, peer: PeerId) -> str:
        why = _RESTORED if self.core.is_outdated else _UNWITNESSED
        return f"{peer} {why} ({limits_in_force(self._limits)['realm_witnesses_timeout_s']:g} s)"

    def _release(self) -> None:
        held = self._held
        while held and (held[0][0] <= self._saved_version or len(held) > HELD_MAX):
            _, effect = held.popleft()
            if isinstance(effect, SendLedger):
                unsent_bytes_max = _UNSENT_BYTES + 3 * self.core.ledger.size_bytes
                self._links.send(effect.link, effect.message, unsent_bytes_max=unsent_bytes_max)
            elif (connection := self._links.connection(effect.link)) and connection.id in self._proved:
                self._review(self._proved[connection.id])

    def _review(self, proved: _Proved) -> None:
        if any(self.core.is_admitted(link) for link in proved.links):
            if not proved.is_admitted:
                proved.is_admitted = True
                self._owner.admitted(proved.connection, proved.offer)
        elif self.refusal(proved.connection) is not None:
            proved.is_admitted = False
            self._owner.link_refused(proved.connection, is_gone=True)
            self._timer.deadline = min(self._timer.deadline, trio.current_time() + _REFUSED_TICK_S)
        proved.wake()

    def _on_changed(self, change: LedgerChanged) -> None:
        is_minor = bool(change.joins) and len(self.core.ledger.entries) > LARGE_LEDGER_ENTRIES
        if is_minor and self._unsaved_joins is not None:
            self._unsaved_joins += change.joins
        else:
            self._unsaved_joins = None
        if self._path is not None:
            self._version += 1
            self._signed_version = self._version if change.is_own else self._signed_version
            self._save_due.set()
        if is_minor:
            self._has_unreported_joins = True
            self._timer.deadline = min(self._timer.deadline, trio.current_time() + _REFUSED_TICK_S)
            return
        self._log_changes()
        self._owner.ledger_changed()
        for proved in list(self._proved.values()):
            proved.is_admitted = proved.is_admitted and any(self.core.is_admitted(link) for link in proved.links)
            if not self._had_ledger:
                self._open_link(proved)
        self._had_ledger = True

    def _log_changes(self) -> None:
        ledger, name = self.core.ledger, self._realm.name
        for peer, (entry, removal) in ledger.removals.items():
            if peer not in self.learned_s:
                self.learned_s[peer] = self._wall_clock_s()
                who = "this node" if peer == self._host.peer_id else peer
                reason = removal.reason or "no reason given"
                _logger.warning("realm %r: %s has removed %s (%s)", name, entry.signer, who, one_line(reason))
        for peer in [peer for peer in self.learned_s if peer not in ledger.removals]:
            del self.learned_s[peer]
            if not ledger.is_excerpt:
                _logger.warning("realm %r: the removal of %s is void, since its signer was overruled", name, peer)
        logged, self._logged_regained = set(self._logged_regained), ledger.regained()
        for peer in self._logged_regained:
            if peer not in logged:
                _logger.warning("realm %r: %s", name, regained_text(self.core, peer))
        current = ledger.current_epoch()
        if current is not None and current != self._logged_epoch:
            self._logged_epoch = current
            _logger.info("realm %r: epoch %d is in use", name, ledger.epochs[current].number)
