"""Keeps this node's copy equal to those of other keepers.

Each keeper chooses the best two others as its partners. It compares copies with a partner whenever they connect. From
then on both send each other every change. What waits for a partner is a set of topics, so it cannot outgrow the table.

A leaf gets only its `LeafShare`, and what it must know to write: who has replaced its value, and future stamps.

For example, the keeper A has the value a, B has b, and A chooses B as its partner:

    A -> B  compare, mutual   A is COMPARING. B takes A as a partner, and says where their keys differ.
    A -> B  want b            B adds b's topic to what waits for A.
    B -> A  compare           B is COMPARING, because A has asked for that.
    B -> A  want a
    B -> A  put b             B is SENDING. A stores b, and queues it for all its partners but B.
    A -> B  put a             A is SENDING. Then both are RESTING, until one of them stores another value.

A leaf sends `fetch` instead of `want`, so that it knows when it has its values. `partner` has the table of the states.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.base.topic_patterns import includes
from dep2p.errors import Dep2pError, HandlerError, MessageTooLargeError, ProtocolError
from dep2p.errors.outside_text import one_line
from dep2p.gossipsub.headers import OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import describe, headers_in, sender_of
from dep2p.node.history.retained.checks import stamp_max
from dep2p.node.history.retained.keepers import RETAINED, Keepers, ValueNews
from dep2p.node.history.retained.leaf_share import LeafShare
from dep2p.node.history.retained.partner import Partner, PartnerState
from dep2p.node.history.retained.site_tags import takes_value_from_record
from dep2p.node.history.retained.table import KEY_BYTES, KeptValue
from dep2p.node.history.retained.value_copy import PAGE_ITEMS, ValueCopy
from dep2p.node.realm.topology import PAGE_ROUND_TRIPS
from dep2p.protocols.capture.key_set import KeySet
from dep2p.protocols.capture.reconcile import Reconciliation, answer
from dep2p.protocols.capture.retained_wire import (
    CompareValues,
    FetchValues,
    PutValues,
    ValuesCompared,
    ValuesPage,
    ValuesPut,
    WantValues,
)
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.pubsub")

_COMPARE_S: Final = 300.0
_LEAF_COMPARE_S: Final = 3_600.0
"""These comparisons bring values that a copy had refused."""
_RETRY_MAX_S: Final = 15.0
_REVIEW_S: Final = 0.5
_BATCHING_S: Final = 0.02
_FILLING_S: Final = 2.0
_FILLING_ROUND_TRIPS: Final = 6
"""Readers stop waiting for a copy that has just started when it makes no progress for this long."""
_SUBACK_WAIT_S: Final = 15.0
_PAGE_S: Final = 15.0
"""A keeper sends wanted values by itself. One that it has replaced meanwhile never comes."""
_PACED_S: Final = 1.0
"""A page for a member behind a router is to fill its link for about this long."""
_LOOK_S: Final = 0.2
_RECORDS_S: Final = 10.0
"""A leaf gives the logs this long to bring its missing values, so that it seldom pays for one twice."""
_SCOPE_WAIT_S: Final = 5.0
_SKEW_US: Final = 1_000_000
"""A stamp that is further ahead of the keeper's clock could beat the next write of a leaf that has not seen it."""


class _Filling:
    """Tells when a new or restarted copy has what its partners have. A copy fills only once, and then stays filled."""

    def __init__(self, keepers: Keepers) -> None:
        self._keepers = keepers
        self.compared: set[PeerId] = set()
        self.awaited: set[bytes] = set()
        """The partners that the copy has been compared with, and the keys that have yet to come from them."""
        self._is_over = False
        self._progress_s = trio.current_time()

    def goes_on(self, chosen: Collection[PeerId]) -> bool:
        if self._is_over:
            return False
        keepers = self._keepers
        is_complete = self.compared and self.compared.issuperset(chosen) and not self.awaited
        patience_s = keepers.membership.topology.timeout_s(_FILLING_S, _FILLING_ROUND_TRIPS, next(iter(chosen), None))
        has_stalled = trio.current_time() >= max(self._progress_s, keepers.met_at_s) + patience_s
        if is_complete or keepers.knows_no_other() or (has_stalled and not keepers.expects_member()):
            self._is_over, self.awaited = True, set()
        return not self._is_over

    def note_missing(self, keys: Iterable[bytes]) -> None:
        self.awaited.update(keys)
        self._progress_s = trio.current_time()

    def note_stored(self, key: bytes) -> None:
        if key in self.awaited:
            self.awaited.remove(key)
            self._progress_s = trio.current_time()


class ValueExchange:
    """The partners of one copy."""

    def __init__(self, keepers: Keepers, copy: ValueCopy, nursery: trio.Nursery) -> None:
        self._keepers = keepers
        self._copy = copy
        self._table = copy.table
        self._nursery = nursery
        self._rights = keepers.membership.rights
        self._topology = keepers.membership.topology
        self._partners: dict[PeerId, Partner] = {}
        """Those that this node has chosen, and those that have chosen it."""
        self._chosen: dict[PeerId, object] = {}
        """Each with the connection and the rights under which the copies were compared."""
        self._unwilling: set[PeerId] = set()
        """Members that have declined to become keepers."""
        self._under_way: set[tuple[PeerId, int, bytes]] = set()
        """The keeper, seqno and author of each value in a call of `bring`."""
        self._filling = _Filling(keepers)
        self._progress = WaitQueue()
        self._has_chosen = False
        self._has_spares = False
        """Whether the choice depends on which partners answer."""

    def is_filling(self) -> bool:
        """Whether a new or restarted copy still fetches what its partners have."""
        return self._filling.goes_on(self._chosen)

    async def until_filled(self) -> None:
        """Wait until a new or restarted copy has what its partners have, so that no reader takes a part for all."""
        while self.is_filling():  # noqa: ASYNC110  (once in a life)
            await trio.sleep(_BATCHING_S)

    def follow_scope(self) -> None:
        """Tell this leaf's keepers its new scope."""
        for partner in self._partners.values():
            partner.woken.set()

    def _lacks_scope(self, peer: PeerId, partner: Partner) -> bool:
        is_told = self._topology.is_leaf and peer in self._chosen
        return is_told and partner.fetched.scope is not self._keepers.scope

    async def until_current(self, names: Collection[str]) -> None:
        """Wait briefly until this copy has the values of some names of its scope, unless no keeper answers."""
        if not self.is_confirmed:
            with trio.move_on_after(_SUBACK_WAIT_S):
                await self.until_filled()
        with trio.move_on_after(_SCOPE_WAIT_S):
            while not self._has_chosen or self._fetching(names):
                await self._progress.wait()
        for partner in self._fetching(names):
            partner.fetched.is_slow = True

    async def catch_up(self, peer: PeerId) -> bool:
        """Have this copy fetch what a keeper now has for it. Return whether it has got all of that."""
        while not self._has_chosen:
            await self._progress.wait()
        if (partner := self._partners.get(peer)) is None or peer not in self._chosen:
            return False
        if not await self._has_fetched(partner, max(1, partner.fetched.begun)) and partner.failures:
            return False
        partner.request_comparison()  # only now, or it would ask again for what is on its way
        return await self._has_fetched(partner, partner.fetched.begun + 1)

    async def _has_fetched(self, partner: Partner, comparison: int) -> bool:
        """Wait for a comparison by its number, and for its values while they keep coming."""
        progress = partner.fetched
        while progress.ended < comparison:
            if partner.failures or self._partners.get(partner.peer) is not partner:
                return False
            await self._progress.wait()
        patience_s = (
            0.0 if self._topology.is_leaf else self._topology.timeout_s(_PAGE_S, PAGE_ROUND_TRIPS, partner.peer)
        )
        until_s = trio.current_time() + patience_s
        while progress.missing and trio.current_time() < until_s:
            await trio.sleep(_LOOK_S)
            before, progress.missing = progress.missing, [k for k in progress.missing if k not in self._table.keys]
            if len(progress.missing) < len(before):
                until_s = trio.current_time() + patience_s
        return not progress.missing

    @property
    def is_confirmed(self) -> bool:
        """Whether this copy is filled, and follows that of a keeper which is in reach."""
        in_step = (peer for peer, each in self._partners.items() if each.fetched.ended and not each.failures)
        return any(map(self._topology.is_reachable, in_step)) and not self.is_filling()

    def _fetching(self, names: Collection[str]) -> list[Partner]:
        return [
            partner
            for peer, partner in self._partners.items()
            if self._lacks_scope(peer, partner)
            and self._topology.is_reachable(peer)
            and not (partner.failures or partner.fetched.is_slow)
            and not all(any(includes(each, name) for each in partner.fetched.scope or ()) for name in names)
        ]

    @property
    def is_idle(self) -> bool:
        """Whether no change waits for a partner that answers."""
        return all(each.is_idle for each in self._partners.values())

    async def run(self) -> None:
        """Choose partners until cancelled."""
        keepers, rights = self._keepers, self._rights
        while True:
            changed, announced = keepers.changed, sorted(filter(self._topology.is_reachable, keepers.announced()))
            self._unwilling.difference_update(announced)
            ranked = await keepers.ranked(">")
            others = [each for each in ranked if each != keepers.own and each not in self._unwilling] or announced
            # The best keepers may be up, and yet out of this node's reach.
            chosen = [*self._best_of(others), *(hub for hub in self._topology.hubs() if hub in announced)]
            before, self._chosen = self._chosen, {}
            for peer in before:
                self._topology.release(peer, RETAINED)
            for peer in chosen:
                self._topology.hold(peer, RETAINED)
                connection = keepers.membership.verified_connection(peer)
                self._chosen[peer] = (connection and connection.id, rights.of(peer), rights.of(keepers.own))
                if self._chosen[peer] != before.get(peer) or peer not in self._partners:
                    self._partner(peer).make_comparison_due()
            self._has_chosen = True
            self._progress.wake_all()
            self._copy.announce_opened()
            if await self._copy.drop_revoked():  # a partner may still have the values that those replaced
                for partner in self._partners.values():
                    partner.request_comparison()
            await changed.wait()
            await trio.sleep(_REVIEW_S)

    def _best_of(self, others: Sequence[PeerId]) -> Sequence[PeerId]:
        """Return the partners to choose. Spare keepers are among them only while no better one answers."""
        best, usual = others[: self._keepers.copies], self._keepers.without_spares(others)[: self._keepers.copies]
        self._has_spares = best != usual
        return best if all(each in self._partners and self._partners[each].failures for each in usual) else usual

    def _note_failures(self, partner: Partner, failures: int) -> None:
        if self._has_spares and bool(failures) != bool(partner.failures):
            self._keepers.note_change()
        partner.failures = failures

    def _partner(self, peer: PeerId) -> Partner:
        if peer not in self._partners:
            self._partners[peer] = Partner(peer)
            self._nursery.start_soon(run_contained, partial(self._serve, peer), "the repair of retained values")
        return self._partners[peer]

    def pass_on(self, value: KeptValue, source: PeerId, news: ValueNews) -> None:
        """Send a value that the copy has stored to the partners that may lack it."""
        if self._filling.awaited and self.is_filling():
            self._filling.note_stored(value.key)
        is_shortcut = source != self._keepers.own and source not in self._partners  # the best keepers get it anyway
        for peer, partner in self._partners.items():
            if (peer, *value.version[1:]) in self._under_way:
                continue
            if news.has_message and (
                takes_value_from_record(news.headers, peer) or (is_shortcut and peer in self._chosen)
            ):
                continue
            is_wanted = not partner.is_leaf or self._is_news_for_leaf(peer, partner, value, news)
            if peer != source and is_wanted and self._may_hold(peer, value):
                partner.send((value,))

    async def bring(
        self, peer: PeerId, messages: Sequence[RpcMessage], put: Callable[[], Awaitable[ValuesPut]]
    ) -> ValuesPut:
        """Await the request ``put``, by which this node as their author brings values to a keeper.

        A partner gets them as changes only if it does not take them that way.
        """
        marks, reply = {(peer, int.from_bytes(each.seqno), each.author) for each in messages}, None
        self._under_way |= marks
        try:
            reply = await put()
            return reply
        finally:
            self._under_way -= marks
            if (reply is None or reply.refusal) and peer in self._partners:
                values = filter(None, (self._table.get(each.topic) for each in messages))
                self._partners[peer].send(values)

    def _is_news_for_leaf(self, leaf: PeerId, partner: Partner, value: KeptValue, news: ValueNews) -> bool:
        if news.headers.own.get(OwnHeader.MQTT_QOS) and takes_value_from_record(news.headers, leaf):
            return False
        return news.replaced_author == leaf or self._is_shared(partner, value, self._keepers.now_us())

    def _is_shared(self, partner: Partner, value: KeptValue, now_us: int) -> bool:
        return partner.share is None or partner.share.has(value) or value.version[0] > now_us + _SKEW_US

    def _may_hold(self, peer: PeerId, value: KeptValue) -> bool:
        return self._rights.allows(peer, RightKind.SUBSCRIBE, value.topic) or sender_of(value.version[2]) == peer

    async def _shared_keys(self, peer: PeerId, partner: Partner) -> KeySet:
        """Return the keys of the values that both this node and a peer may hold."""
        limited = [each for each in (peer, self._keepers.own) if not self._rights.allows(each, RightKind.SUBSCRIBE)]
        if not limited and partner.share is None:
            return self._table.keys
        keys, now_us = KeySet(KEY_BYTES), self._keepers.now_us()
        for at, value in enumerate(self._table.values()):
            if not at % PAGE_ITEMS:
                await trio.lowlevel.checkpoint()
            if self._is_shared(partner, value, now_us) and all(self._may_hold(holder, value) for holder in limited):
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
                    partner.state = PartnerState.BACKING_OFF
                    self._note_failures(partner, partner.failures + 1)
                    self._progress.wake_all()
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
                    self._note_failures(partner, 0)
        finally:
            del self._partners[peer]
            self._progress.wake_all()

    async def _take_turn(self, peer: PeerId, partner: Partner) -> None:
        partner.state = partner.next_state(trio.current_time(), lacks_scope=self._lacks_scope(peer, partner))
        if partner.state is PartnerState.COMPARING:
            await self._compare_in_turn(peer, partner)
        elif partner.state is PartnerState.FOLLOWING_SCOPE:
            await self._compare_with(peer, partner, is_mutual=False)
            if partner.unsent:  # a stream of new filters must not hold back this leaf's own values
                partner.state = PartnerState.SENDING
                await self._send_page(peer, partner)
        elif partner.state is PartnerState.SENDING:
            await self._send_page(peer, partner)
        else:
            partner.woken = trio.Event()
            with trio.move_on_at(partner.compare_at_s):
                await partner.woken.wait()
            await trio.sleep(_BATCHING_S)

    async def _compare_in_turn(self, peer: PeerId, partner: Partner) -> None:
        """Run the comparison that is due or was asked for. Only the keeper that has chosen the other begins one by
        itself, and it then asks for one in return."""
        now_s = trio.current_time()
        is_own_turn, was_asked = partner.compare_at_s <= now_s and peer in self._chosen, partner.must_ask
        # Both are reset first, so that a reason that arises during this comparison causes another.
        partner.compare_at_s = now_s + (_LEAF_COMPARE_S if self._topology.is_leaf else _COMPARE_S)
        partner.must_ask = False
        try:
            if is_own_turn or was_asked:
                await self._compare_with(peer, partner, is_mutual=is_own_turn)
        except Dep2pError:
            partner.compare_at_s, partner.must_ask = -math.inf, True
            raise

    async def _send_page(self, peer: PeerId, partner: Partner) -> None:
        values: list[KeptValue] = []
        for topic in list(islice(partner.unsent, PAGE_ITEMS)):
            del partner.unsent[topic]
            if (value := self._table.get(topic)) is not None and self._may_hold(peer, value):
                values.append(value)
        values = [each for each in values if not self._copy.exceeds(each, partner.bytes_max)]
        paced_bytes = partner.paced_bytes if self._keepers.is_behind_router(peer) and not partner.is_leaf else 0
        rows = self._copy.page_of(values, partner.bytes_max, paced_bytes)
        partner.send(values[len(rows) :])
        size_bytes = sum(len(each.envelope) + len(each.data) for each in values[: len(rows)])
        began_s = trio.current_time()
        try:
            await self._keepers.ask(peer, PutValues(rows, is_repair=True), ValuesPut)
        except MessageTooLargeError:
            partner.bytes_max = size_bytes
            if len(rows) > 1:
                partner.send(values)
        except Dep2pError:
            partner.send(values)
            raise
        else:
            partner.pace(size_bytes, trio.current_time() - began_s, self._topology.timeout_s(_PACED_S, 1, peer))

    async def _compare_with(self, peer: PeerId, partner: Partner, *, is_mutual: bool) -> None:
        """Find the values that only the partner has, and ask for them. ``is_mutual``: it is to do the same."""
        scope, partner.bytes_max = None, 0
        partner.fetched.begun += 1
        # A full member that reaches no other keeper may choose a leaf, and would then send it every value.
        is_keeper = peer in self._chosen or not self._topology.is_leaf_peer(peer)
        if self._topology.is_leaf and is_keeper:
            scope = self._keepers.scope
            partner.share = LeafShare(self._keepers.own, scope)
        elif not partner.is_leaf:
            partner.share = None
        reconciliation = Reconciliation(await self._shared_keys(peer, partner))
        request = CompareValues(reconciliation.question(), True, is_mutual, None if scope is None else list(scope))
        fetched: list[bytes] = []
        while request.ranges:
            reply = await self._keepers.ask(peer, request, ValuesCompared)
            if request.scope is not None and reply.now_us is not None:
                self._keepers.note_hub_time(min(reply.now_us, stamp_max()))
            missing = [key for key in reconciliation.take(reply.ranges) if key not in self._table.keys]
            if self.is_filling():
                self._filling.note_missing(missing)
            if scope is None:
                await self._want(peer, missing)
            else:
                await self._fetch(peer, missing, skips_logged=not partner.fetched.has_skipped)
            fetched += missing
            request = CompareValues(reconciliation.question())
        if self.is_filling():
            self._filling.compared.add(peer)
        self._note_fetched(partner, scope, fetched)

    def _note_fetched(self, partner: Partner, scope: tuple[str, ...] | None, keys: list[bytes]) -> None:
        """Record a complete comparison. If it has left values to the logs, plan the one that fetches the rest."""
        progress = partner.fetched
        progress.ended, progress.missing = progress.begun, [key for key in keys if key not in self._table.keys]
        progress.has_skipped = scope is not None and not progress.has_skipped and bool(progress.missing)
        if progress.has_skipped:
            partner.compare_at_s = min(partner.compare_at_s, trio.current_time() + _RECORDS_S)
        progress.scope, progress.is_slow = scope, False
        self._progress.wake_all()

    async def _want(self, peer: PeerId, keys: list[bytes]) -> None:
        for at in range(0, len(keys), PAGE_ITEMS):
            await self._keepers.ask(peer, WantValues(keys[at : at + PAGE_ITEMS]), ValuesCompared)

    async def _fetch(self, peer: PeerId, keys: list[bytes], *, skips_logged: bool) -> None:
        """Unlike `_want`, it returns when the values are here."""
        while keys:
            request = FetchValues(keys[:PAGE_ITEMS], skips_logged, self._keepers.limits.message_bytes_max)
            page = await self._keepers.ask(peer, request, ValuesPage)
            self._keepers.counts["values_refused_too_large"] += page.too_large
            if not page.after:
                raise ProtocolError("a keeper's page of retained values does not advance")
            await self._copy.put(peer, PutValues(page.rows, is_repair=True))
            keys = keys[page.after :]

    # Requests

    async def compare(self, peer: PeerId, request: CompareValues) -> ValuesCompared:
        """Take a keeper as a partner, and say where its copy differs."""
        partner = self._partner(peer)
        if request.scope is not None:
            partner.share = LeafShare(peer, request.scope)
        elif request.is_first and partner.is_leaf:
            partner.share = None
        if request.is_first:
            partner.bytes_max = 0  # it may have restarted with a higher limit
        if request.is_mutual:
            partner.request_comparison()
        if request.is_first or partner.keys is None:
            partner.keys = await self._shared_keys(peer, partner)
        now_us = None if request.scope is None else self._keepers.now_us()
        return ValuesCompared(answer(partner.keys, request.ranges), now_us)

    def want(self, peer: PeerId, request: WantValues) -> ValuesCompared:
        """Queue what a partner lacks."""
        self._partner(peer).send(filter(None, map(self._table.by_key, request.keys)))
        return ValuesCompared()

    def fetch(self, peer: PeerId, request: FetchValues) -> ValuesPage:
        """Return a page of what a leaf lacks."""
        values = enumerate(map(self._table.by_key, request.keys))
        found = {at: value for at, value in values if value is not None and self._may_hold(peer, value)}
        if request.skips_logged:
            found = {
                at: each for at, each in found.items() if not takes_value_from_record(headers_in(each.envelope), peer)
            }
        large = {at for at, each in found.items() if self._copy.exceeds(each, request.bytes_max)}
        found = {at: each for at, each in found.items() if at not in large}
        rows = self._copy.page_of(found.values(), request.bytes_max)
        is_end = len(rows) == len(found)
        after = len(request.keys) if is_end else list(found)[len(rows)]
        return ValuesPage(rows, after, is_end, sum(at < after for at in large))

    def send_winners(self, peer: PeerId, request: PutValues) -> None:
        """Answer a leaf's values that have lost, since the winners may be beyond its scope."""
        if peer in self._partners and self._partners[peer].is_leaf:
            for topic, author, _seqno in (describe(row[1]) for row in request.rows):
                winner = self._table.get(topic)
                if winner is not None and winner.version[2] != author and sender_of(author) == peer:
                    self._partners[peer].send((winner,))
