"""Keeps this node's copy equal to those of other keepers.

Each keeper chooses the best two others as its partners. It compares copies with a partner whenever they connect. From
then on both send each other every change. What waits for a partner is a set of topics, so it cannot outgrow the table.
"""

import logging
import math
from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Final

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.errors import Dep2pError, HandlerError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.capture.key_set import KeySet
from dep2p.protocols.capture.reconcile import Reconciliation, answer
from dep2p.protocols.capture.retained_wire import CompareValues, PutValues, ValuesCompared, ValuesPut, WantValues
from dep2p.protocols.rights.right_set import RightKind
from dep2p.pubsub.capture.envelope import sender_of
from dep2p.pubsub.retained.keepers import RETAINED, Keepers, ValueNews
from dep2p.pubsub.retained.site_tags import takes_value_from_record
from dep2p.pubsub.retained.table import KEY_BYTES, KeptValue
from dep2p.pubsub.retained.value_copy import PAGE_ITEMS, ValueCopy
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.pubsub")

_COMPARE_S: Final = 300.0
_LEAF_COMPARE_S: Final = 3_600.0
"""These comparisons bring values that a copy had refused."""
_RETRY_MAX_S: Final = 15.0
_REVIEW_S: Final = 0.5
_BATCHING_S: Final = 0.02
_FILLING_S: Final = 2.0
"""Readers stop waiting for a copy that has just started when it makes no progress for this long."""


class _Partner:
    """A keeper that gets this node's changes."""

    def __init__(self) -> None:
        self.unsent: dict[str, None] = {}
        self.compare_at_s = math.inf
        self.must_ask = False
        """Whether it has asked for a comparison."""
        self.keys: KeySet | None = None
        """The keys against which its questions are answered."""
        self.woken = trio.Event()
        self.is_sending = False
        self.failures = 0

    def send(self, values: Iterable[KeptValue]) -> None:
        for value in values:
            self.unsent[value.topic] = None
        self.woken.set()


class ValueExchange:
    """The partners of one copy."""

    def __init__(self, keepers: Keepers, copy: ValueCopy, nursery: trio.Nursery) -> None:
        self._keepers = keepers
        self._copy = copy
        self._table = copy.table
        self._nursery = nursery
        self._rights = keepers.membership.rights
        self._topology = keepers.membership.topology
        self._partners: dict[PeerId, _Partner] = {}
        """Those that this node has chosen, and those that have chosen it."""
        self._chosen: dict[PeerId, object] = {}
        """Each with the connection and the rights under which the copies were compared."""
        self._unwilling: set[PeerId] = set()
        """Members that have declined to become keepers."""
        self._compared: set[PeerId] = set()
        self._awaited: set[bytes] = set()
        """While the copy fills: the partners that it has been compared with, and the keys that have yet to come."""
        self._filling_until_s = trio.current_time() + _FILLING_S if keepers.announced() else -math.inf
        copy.on_stored = self._pass_on

    def _is_filling(self) -> bool:
        is_complete = self._compared and self._compared.issuperset(self._chosen) and not self._awaited
        if is_complete or trio.current_time() >= self._filling_until_s:
            self._filling_until_s, self._awaited = -math.inf, set()
        return self._filling_until_s > -math.inf

    async def until_filled(self) -> None:
        """Wait until a new or restarted copy has what its partners have, so that no reader takes a part for all."""
        while self._is_filling():  # noqa: ASYNC110  (once in a life)
            await trio.sleep(_BATCHING_S)

    @property
    def is_idle(self) -> bool:
        """Whether no change waits for a partner that answers."""
        return all(each.failures or not (each.unsent or each.is_sending) for each in self._partners.values())

    async def run(self) -> None:
        """Choose partners until cancelled."""
        keepers, rights = self._keepers, self._rights
        while True:
            changed, announced = keepers.changed, sorted(filter(self._topology.is_reachable, keepers.announced()))
            self._unwilling.difference_update(announced)
            ranked = await keepers.ranked(">")
            others = [each for each in ranked if each != keepers.own and each not in self._unwilling] or announced
            # The best keepers may be up, and yet out of this node's reach.
            chosen = [*others[: keepers.copies], *(hub for hub in self._topology.hubs() if hub in announced)]
            before, self._chosen = self._chosen, {}
            for peer in before:
                self._topology.release(peer, RETAINED)
            for peer in chosen:
                self._topology.hold(peer, RETAINED)
                connection = keepers.membership.verified_connection(peer)
                self._chosen[peer] = (connection and connection.id, rights.of(peer), rights.of(keepers.own))
                if self._chosen[peer] != before.get(peer) or peer not in self._partners:
                    partner = self._partner(peer)
                    partner.compare_at_s = -math.inf
                    partner.woken.set()
            if await self._copy.drop_revoked():  # a partner may still have the values that those replaced
                for partner in self._partners.values():
                    partner.must_ask = True
                    partner.woken.set()
            await changed.wait()
            await trio.sleep(_REVIEW_S)

    def _partner(self, peer: PeerId) -> _Partner:
        if peer not in self._partners:
            self._partners[peer] = _Partner()
            self._nursery.start_soon(run_contained, partial(self._serve, peer), "the repair of retained values")
        return self._partners[peer]

    def _pass_on(self, value: KeptValue, source: PeerId, news: ValueNews) -> None:
        if self._awaited and self._is_filling() and value.key in self._awaited:
            self._awaited.remove(value.key)
            self._filling_until_s = trio.current_time() + _FILLING_S
        is_shortcut = source != self._keepers.own and source not in self._partners  # the best keepers get it anyway
        for peer, partner in self._partners.items():
            if news.has_message and (
                takes_value_from_record(news.headers, peer) or (is_shortcut and peer in self._chosen)
            ):
                continue
            if peer != source and self._may_hold(peer, value):
                partner.send((value,))

    def _may_hold(self, peer: PeerId, value: KeptValue) -> bool:
        return self._rights.allows(peer, RightKind.SUBSCRIBE, value.topic) or sender_of(value.version[2]) == peer

    async def _shared_keys(self, peer: PeerId) -> KeySet:
        """Return the keys of the values that both this node and a peer may hold."""
        limited = [each for each in (peer, self._keepers.own) if not self._rights.allows(each, RightKind.SUBSCRIBE)]
        if not limited:
            return self._table.keys
        keys = KeySet(KEY_BYTES)
        for at, value in enumerate(self._table.values()):
            if not at % PAGE_ITEMS:
                await trio.lowlevel.checkpoint()
            if all(self._may_hold(holder, value) for holder in limited):
                keys.add(value.key)
        return keys

    async def _serve(self, peer: PeerId) -> None:
        partner = self._partners[peer]
        try:
            # A keeper that has chosen this node holds its connection, and compares again on its next one.
            while peer in self._chosen or self._keepers.membership.verified_connection(peer) is not None:
                try:
                    await self._take_turn(peer, partner)
                except Dep2pError as error:
                    partner.failures += 1
                    if peer in self._keepers.announced():
                        self._keepers.counts["repairs_failed"] += 1
                    elif isinstance(error, HandlerError) and peer in self._chosen:
                        self._unwilling.add(peer)
                        self._keepers.note_change()
                        return
                    if partner.failures == 1:
                        _logger.info("cannot exchange retained values with %s: %s", peer, one_line(str(error)))
                    await trio.sleep(min(partner.failures, _RETRY_MAX_S))
                else:
                    partner.failures = 0
        finally:
            del self._partners[peer]

    async def _take_turn(self, peer: PeerId, partner: _Partner) -> None:
        is_due = partner.compare_at_s <= trio.current_time()
        if is_due or partner.must_ask:
            partner.compare_at_s = trio.current_time() + (_LEAF_COMPARE_S if self._topology.is_leaf else _COMPARE_S)
            was_asked, partner.must_ask = partner.must_ask, False
            try:
                if was_asked or peer in self._chosen:
                    await self._compare_with(peer, is_mutual=is_due and peer in self._chosen)
            except Dep2pError:
                partner.compare_at_s, partner.must_ask = -math.inf, True
                raise
        elif partner.unsent:
            await self._send_page(peer, partner)
        else:
            partner.woken = trio.Event()
            with trio.move_on_at(partner.compare_at_s):
                await partner.woken.wait()
            await trio.sleep(_BATCHING_S)

    async def _send_page(self, peer: PeerId, partner: _Partner) -> None:
        values: list[KeptValue] = []
        for topic in list(islice(partner.unsent, PAGE_ITEMS)):
            del partner.unsent[topic]
            if (value := self._table.get(topic)) is not None and self._may_hold(peer, value):
                values.append(value)
        rows = self._copy.page_of(values)
        partner.send(values[len(rows) :])
        partner.is_sending = True
        try:
            await self._keepers.ask(peer, PutValues(rows, is_repair=True), ValuesPut)
        except Dep2pError:
            partner.send(values)
            raise
        finally:
            partner.is_sending = False

    async def _compare_with(self, peer: PeerId, *, is_mutual: bool) -> None:
        reconciliation, is_first = Reconciliation(await self._shared_keys(peer)), True
        while question := reconciliation.question():
            request, is_first = CompareValues(question, is_first, is_first and is_mutual), False
            missing = reconciliation.take((await self._keepers.ask(peer, request, ValuesCompared)).ranges)
            if self._is_filling():
                self._awaited.update(key for key in missing if key not in self._table.keys)
            for at in range(0, len(missing), PAGE_ITEMS):
                await self._keepers.ask(peer, WantValues(missing[at : at + PAGE_ITEMS]), ValuesCompared)
        if self._is_filling():
            self._compared.add(peer)

    # Requests

    async def compare(self, peer: PeerId, request: CompareValues) -> ValuesCompared:
        """Take a keeper as a partner, and say where its copy differs."""
        partner = self._partner(peer)
        if request.is_mutual:
            partner.must_ask = True
            partner.woken.set()
        if request.is_first or partner.keys is None:
            partner.keys = await self._shared_keys(peer)
        return ValuesCompared(answer(partner.keys, request.ranges))

    def want(self, peer: PeerId, request: WantValues) -> ValuesCompared:
        """Queue what a partner lacks."""
        self._partner(peer).send(filter(None, map(self._table.by_key, request.keys)))
        return ValuesCompared()
