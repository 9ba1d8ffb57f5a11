"""Gives the messages of lanes to this node's subscriptions, and reports what their programs make of them.

Invariant: a message leaves its sender only by a verdict, and only a program that has had it gives one. A message that
its last holder returns is `unread`, so its sender repeats it, with all after it, for the next subscription.
"""

from collections.abc import Callable, Sequence
from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.delivery.arrival import Arrival, LaneSource, TopicVerdict, public_message
from dep2p.delivery.log import MessageLog
from dep2p.delivery.overtaken_programs import OvertakenPrograms
from dep2p.delivery.program_filters import ProgramFilters
from dep2p.delivery.vacancies import PassedMessage, ProgramVacancies, Vacancy
from dep2p.gossipsub.headers import OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.topic_types import TopicMessage
from dep2p.protocols.delivery.readers.rows import group_key_of
from dep2p.protocols.delivery.records import NO_GROUP, GapSubject
from dep2p.pubsub.logged import GroupChoice
from dep2p.pubsub.service import PubSub
from dep2p.pubsub.subscription import Subscription
from dep2p.types import PeerId

if TYPE_CHECKING:
    from dep2p.delivery.slow_programs import SlowPrograms, SubscriptionLane

_REMEMBERED_MAX: Final = 16_384
"""Messages whose fate is remembered, for a lane that brings them after gossip did, or once more."""
_AWAITED_MAX: Final = 131_072
"""Above this, the oldest message that waits for its program is left to its sender's retry."""
_EARLY_MAX: Final = 512
"""Messages reach programs before their commit while those hold fewer than this."""
_RETURNING: Final = PeerId("programs")
"""In place of a member, for the gaps that wait for this node's programs."""
_STUCK_S: Final = 10.0
_ROOM_CHECK_S: Final = 1.0
_OVERFLOWED: Final = "plain publishes pushed it out of the subscription's full buffer"


class _Verdict(NamedTuple):
    kind: TopicVerdict
    reason: str = ""

    def settle(self, arrival: Arrival) -> None:
        """Tell the sender. Another reader's refusal has waited for this, since it makes the sender let go."""
        if arrival.refusal:
            arrival.source.settle(arrival, "rejected", arrival.refusal)
        else:
            arrival.source.settle(arrival, self.kind, self.reason)


_HANDLED: Final = _Verdict("handled")


class _Verdicts:
    """The verdict of the first subscription that was done with each recent message.

    They are forgotten a generation at a time, which costs far less than deleting each of them.
    """

    def __init__(self) -> None:
        self._older: dict[bytes, _Verdict] = {}
        self._newer: dict[bytes, _Verdict] = {}

    def add(self, message_ids: Sequence[bytes], verdict: _Verdict) -> None:
        if len(self._newer) >= _REMEMBERED_MAX:
            self._older, self._newer = self._newer, {}
        newer = self._newer
        for message_id in message_ids:
            newer.setdefault(message_id, verdict)

    def of(self, message_id: bytes) -> _Verdict | None:
        return self._older.get(message_id) or self._newer.get(message_id)

    def remove(self, message_id: bytes) -> None:
        self._older.pop(message_id, None)
        self._newer.pop(message_id, None)


class ProgramFeed:
    """Sets itself as `JoinedTopics.outcomes`. A message is settled by the first subscription that is done with it."""

    def __init__(self, log: MessageLog, pubsub: PubSub, resend: Callable[[str], None]) -> None:
        """``resend``: has the senders repeat what waits for a topic or pattern."""
        self._log, context = log, log.context
        self._slow_lanes: dict[Subscription, SubscriptionLane] = {}
        self.filters: ProgramFilters = ProgramFilters(context, resend)
        self._vacancies = ProgramVacancies(context)
        self._origins: dict[bytes, object] = {}
        """The handles that have published own messages, and must not hear them."""
        self._context = context
        self._pubsub = pubsub
        self._logged = pubsub.logged
        self._resend = resend
        self._own = context.gate.rights.own
        self._verdicts = _Verdicts()
        self._awaited: dict[bytes, list[Arrival]] = {}
        self._holders: dict[bytes, int] = {}
        """How many subscriptions have each reliable message."""
        self._overtaken = OvertakenPrograms(self._vacancies)
        self._unread: dict[bytes, None] = {}
        """Messages that came, and that no program has handled or holds."""
        self._room = WaitQueue()
        self._stalled: dict[LaneSource, set[Subscription]] = {}
        """The stuck subscriptions that each link passes by. Its sender keeps their messages."""
        self._is_behind = True
        """Whether a message may wait in a lane to this node, and not be with the programs."""
        pubsub.joined.outcomes = self

    def restore(self) -> None:
        """Expect the programs of the last run."""
        self.filters.restore()
        self._vacancies.restore()

    def may_come_by_gossip(self, arrival: Arrival) -> bool:
        """Whether this node also accepts a copy from gossip."""
        headers = arrival.message.headers
        if arrival.record is None:
            return True
        is_gossiped = OwnHeader.LOGGED_FOR in headers.own and not (
            arrival.author == self._own or arrival.is_for_programs
        )
        return is_gossiped and not self._logged.is_brought(headers)

    def has_come(self, arrival: Arrival) -> bool:
        """Whether a subscription has got the message already."""
        message_id = arrival.message.id
        if message_id in self._holders or self._verdicts.of(message_id) is not None:
            return True
        if not self.may_come_by_gossip(arrival) or message_id in self._unread:
            return False
        programs = self._logged.programs(arrival.message.topic)  # gossip forgets a message within minutes
        return self._pubsub.has_seen(message_id) or any(one.has_passed_on(message_id) for one in programs)

    def holds_gossiped(self, arrival: Arrival) -> bool:
        """Whether a program may have a message from gossip, and has yet to finish it."""
        return arrival.message.id in self._holders and self.may_come_by_gossip(arrival)

    @property
    def is_unused(self) -> bool:
        """Whether no program of this node subscribes, did so lately, or is expected to."""
        return self.filters.is_empty and not (self._awaited or self._holders or self._origins)

    def is_awaited(self, arrival: Arrival) -> bool:
        """Whether a program that is not subscribed now should get the message all the same."""
        topic, was_returned = arrival.message.topic, arrival.message.id in self._awaited
        if self.filters.is_returning(topic):
            return True
        is_owed_to_program = was_returned or arrival.is_for_programs or self._context.is_draining
        return is_owed_to_program and self.filters.was_read(topic)

    def forget(self, arrival: Arrival) -> None:
        """Wait no longer for a program."""
        self._awaited.pop(arrival.message.id, None)
        self._origins.pop(arrival.message.id, None)

    async def offer(self, arrival: Arrival) -> bool:
        """Give a message to the programs, when one has room. Returns False if it has no reader among them now."""
        message, source = arrival.message, arrival.source
        stuck_s = 0.0
        while not source.is_over:
            if self._repeat_verdict(arrival):
                return True
            if (has_come := self.has_come(arrival)) or arrival.is_question:
                return self._await_other_copy(arrival, has_come=has_come)
            origin = self._origins.get(message.id)
            subscribed = self._logged.programs(message.topic, with_groups=arrival.groups.is_open)
            programs = [one for one in subscribed if one.hears(origin)]
            if not programs or arrival.payload is None:
                return False
            if source in self._stalled and not self._stalled[source].isdisjoint(programs):
                self._stalled[source].update(programs)  # their later messages must not overtake this one
                source.settle(arrival, "unsubscribed")
                return True
            size = len(arrival.payload) + message.headers.size_bytes
            has_room = any(self._has_room(one, size) for one in programs)
            is_paused = any(one.holds_publishers for one in programs)
            if not is_paused and (has_room or self._may_hold(arrival, programs)):
                payload, groups = arrival.payload, arrival.groups
                if self.may_come_by_gossip(arrival):
                    self._logged.mark_seen(message)
                self._await(arrival, "here")
                self._context.counts["topic_messages_delivered_direct"] += 1
                self._give(message, arrival.author, payload, origin, groups, is_held=not has_room)
                return True
            stuck_s = stuck_s or trio.current_time() + _STUCK_S
            # A hub forwards all topics of all its leaves on one link.
            if (arrival.is_kept or arrival.place is not None) and trio.current_time() >= stuck_s:
                self._stalled.setdefault(source, set()).update(programs)
                self._context.start(partial(self._resume, source, message.topic))
                continue
            with trio.move_on_after(_ROOM_CHECK_S):
                await self._room.wait()
        return True

    def _repeat_verdict(self, arrival: Arrival) -> bool:
        """Settle a message with which a program is done already, and return whether it is one."""
        known = self._verdicts.of(arrival.message.id)
        if known is None:
            return False
        known.settle(arrival)
        if known.kind == "rejected":
            self._allow_replay(arrival.message.id)
        return True

    def _await_other_copy(self, arrival: Arrival, *, has_come: bool) -> bool:
        """Do `offer` for a message that reaches the programs by gossip, or has come on an earlier link."""
        message = arrival.message
        if not self._pubsub.joined.has_subscription(message.topic):
            return False
        if message.id not in self._holders:
            for one in self._logged.programs(message.topic):
                one.want_confirmation(message.id)
        self._await(arrival, "here" if has_come else "absent")
        return True

    def _has_room(self, subscription: Subscription, size_bytes: int) -> bool:
        return subscription.has_room(size_bytes) and subscription not in self._slow_lanes

    def _may_hold(self, arrival: Arrival, programs: list[Subscription]) -> bool:
        """Whether a message for full buffers can leave its link, on which other readers' messages may follow."""
        has_others = arrival.is_kept or self._log.serves_several(self._own, arrival.message.topic)
        return has_others and self._slow.can_hold(programs)

    @cached_property
    def _slow(self) -> "SlowPrograms":
        from dep2p.delivery.slow_programs import SlowPrograms

        return SlowPrograms(
            self._log, self._slow_lanes, self._overtaken, self._put, self._watch, self._release, self._room
        )

    def _release(self, message_id: bytes) -> None:
        if message_id in self._holders:
            self.unread(message_id)

    async def _resume(self, source: LaneSource, topic: str) -> None:
        """Have a stalled link's sender repeat its messages, in order, once a program has emptied its buffer."""
        while not source.is_over:
            await trio.sleep(_ROOM_CHECK_S)
            if not min(map(len, self._logged.programs(topic)), default=0):
                self._resend(topic)
        self._stalled.pop(source, None)

    def offer_early(
        self,
        message: RpcMessage,
        author: PeerId,
        payload: bytes,
        origin: object | None,
        groups: GroupChoice,
        *,
        is_caught_up: bool,
    ) -> None:
        """Give the programs a message that is about to enter a lane to this node, if that keeps the order.

        Its lane then only waits for their verdict. ``is_caught_up``: the lanes to this node are empty.
        """
        subscribed = self._logged.programs(message.topic, with_groups=groups.is_open)
        programs, size = [one for one in subscribed if one.hears(origin)], len(payload) + message.headers.size_bytes
        if len(programs) < len(subscribed):
            self._origins[message.id] = origin
        has_room = (
            bool(programs) and all(self._has_room(one, size) for one in programs) and len(self._holders) < _EARLY_MAX
        )
        self._is_behind = not has_room or (self._is_behind and not is_caught_up)
        if not self._is_behind:
            self._give(message, author, payload, origin, groups)

    def leave_to_lane(self) -> None:
        """Note that a message enters a lane to this node without `offer_early`, so that none overtakes it."""
        self._is_behind = True

    def _give(
        self,
        message: RpcMessage,
        author: PeerId,
        payload: bytes,
        origin: object | None,
        groups: GroupChoice,
        *,
        is_held: bool = False,
    ) -> None:
        chosen, is_own, now = self._logged.chosen(message, origin, groups), author == self._own, trio.current_time()
        self._unread.pop(message.id, None)
        if not chosen:  # another reader of the group has it
            self.handled((message.id,))
            return
        self._holders[message.id] = len(chosen)
        if not self._vacancies.is_empty:
            self._vacancies.add(PassedMessage(message, author, payload, origin))
        self._pubsub.counters_by_name["messages_delivered_local" if is_own else "messages_delivered_direct"] += 1
        if is_own:
            self._pubsub.router_trace.delivered_locally(message, len(chosen), now)
        if is_held:
            for one in chosen:
                self._slow.hold(one, message, author, payload)
            return
        size = len(payload) + message.headers.size_bytes
        ready = [
            one for one in chosen if self._has_room(one, size) or not self._slow.keep(one, message, author, payload)
        ]
        self._put(ready, message, author, payload)

    def _put(self, chosen: list[Subscription], message: RpcMessage, author: PeerId, payload: bytes) -> None:
        made = public_message(self._context, message, author, payload)
        for subscription in chosen:
            self._watch(subscription, message.id)
            subscription.put_logged(made, partial(self._dropped, subscription))

    def _watch(self, subscription: Subscription, message_id: bytes) -> None:
        """Note a message that waits in memory for a subscription, if another may confirm it first."""
        holders = self._holders.get(message_id, 0)
        if holders != 1 or self._vacancies.keeps(message_id):
            self._overtaken.add(subscription, message_id, is_settled=not holders)

    def _await(self, arrival: Arrival, verdict: TopicVerdict) -> None:
        if len(self._awaited) >= _AWAITED_MAX:
            self._context.counts["topic_questions_forgotten"] += _AWAITED_MAX // 16
            self._awaited = dict(islice(self._awaited.items(), _AWAITED_MAX // 16, None))
        place = arrival.source.window, arrival.number
        others = [
            one for one in self._awaited.get(arrival.message.id, ())[-3:] if (one.source.window, one.number) != place
        ]
        self._awaited[arrival.message.id] = [*others, arrival]
        arrival.source.settle(arrival, verdict)
        arrival.let_go()

    # Copies that gossip brings before their lanes

    def put_gossiped(self, chosen: Sequence[Subscription], signed: RpcMessage, message: TopicMessage) -> None:
        """Give subscriptions a message. As in `_give`, it counts for programs that are slower, or not back yet."""
        if not self._logged.programs(message.topic):  # only the MQTT broker gets it
            self.gossip_ignored(message.id)
        elif message.sender is not None and not self._vacancies.is_empty:
            self._vacancies.add(PassedMessage(signed, message.sender, message.body, None))
        if holders := sum(one.is_program for one in chosen):
            self._holders[message.id] = holders
        for one in chosen:
            if one.is_program:
                self._watch(one, message.id)
                one.put_logged(message, partial(self._dropped, one))
            else:
                one.put(message)

    def gossip_ignored(self, message_id: bytes) -> None:
        """Leave a message to its lane, although this node has seen it."""
        if message_id not in self._holders:
            self.unread(message_id)

    # What subscriptions report

    def report_gap(self, subject: GapSubject, count: int) -> None:
        """Tell programs of their lost messages. Without one, store the count for a program that returns."""
        for one in (programs := self.concerned_by(subject)):
            one.put_missed(count)
        if not programs:
            self._context.gaps.add(_RETURNING, subject.key, count)
        elif subject.concerns(NO_GROUP):
            self._vacancies.add_gap(subject.topic, count)

    def concerned_by(self, subject: GapSubject) -> list[Subscription]:
        """Return the subscriptions that lack the messages of a gap."""
        return [one for one in self._logged.programs(subject.topic) if subject.concerns(_group_key(one))]

    def _report_stored_gaps(self) -> None:
        gaps = self._context.gaps
        for key, count in gaps.counts(_RETURNING).items():
            if self.concerned_by(subject := GapSubject.parse(key)):
                gaps.remove(_RETURNING, {key: count})
                if self.filters.was_read(subject.topic) or self.filters.is_overdue(subject.topic):
                    self.report_gap(subject, count)

    def subscriptions_changed(self, name: str, subscription: Subscription, *, has_new: bool) -> None:
        """Act on a subscription that has begun or ended."""
        self._pubsub.joined.readers_changed()
        if subscription.is_program and subscription.group is None:
            if not has_new:
                self._overtaken.vacate(subscription)
            elif (vacancy := self._vacancies.fill(name, subscription)) is not None:
                self._catch_up(subscription, vacancy)
        if has_new:
            self._report_stored_gaps()
        elif self._slow_lanes:
            self._slow.release_ended()
        topic = self._pubsub.topics_by_name.get(name)
        self.filters.set(name, is_open=topic is not None and any(one.is_program for one in topic.subscriptions))
        self._room.wake_all()
        if has_new:
            self._resend(name)

    def _catch_up(self, subscription: Subscription, vacancy: Vacancy) -> None:
        """Give a program that is back what the others have got meanwhile."""
        missed = vacancy.count
        for each in filter(None, vacancy.passed.values()):
            if not subscription.hears(each.origin):
                missed -= 1
                continue
            has_room = self._has_room(subscription, each.size_bytes)
            if not (has_room or self._slow.can_hold([subscription])):
                break
            missed -= 1
            if each.message.id in self._holders:
                self._holders[each.message.id] += 1
            if has_room:
                self._put([subscription], each.message, each.author, each.payload)
            else:
                self._slow.hold(subscription, each.message, each.author, each.payload)
        if missed:
            self._context.counts["messages_missed_at_restart"] += missed
            self._overtaken.put_missed(subscription, missed)

    def handled(self, message_ids: Sequence[bytes]) -> None:
        """Settle messages that a program has handled."""
        self._decide(message_ids, _HANDLED)

    def failed(self, message_id: bytes, reason: str) -> None:
        """Settle a message whose handler has failed."""
        is_reported = message_id in self._awaited
        self._decide((message_id,), _Verdict("rejected", reason))
        if is_reported:
            self._allow_replay(message_id)

    def _allow_replay(self, message_id: bytes) -> None:
        """Forget a reported rejection. The lane answers a repetition itself, so what comes again is a replay."""
        self._verdicts.remove(message_id)
        self.unread(message_id)

    def _decide(self, message_ids: Sequence[bytes], verdict: _Verdict) -> None:
        self._verdicts.add(message_ids, verdict)
        self._overtaken.settle(message_ids)
        for message_id in message_ids if self._awaited or self._holders else ():
            self._holders.pop(message_id, None)
            self._origins.pop(message_id, None)
            for arrival in self._awaited.pop(message_id, ()):
                verdict.settle(arrival)
        if self._room.tasks:
            self._room.wake_all()

    def _is_held_by_another(self, message_id: bytes) -> bool:
        if (left := self._holders.pop(message_id, 1) - 1) > 0:
            self._holders[message_id] = left
        return left > 0

    def _dropped(self, subscription: Subscription, message_id: bytes) -> None:
        self._overtaken.drop(subscription, message_id)
        if message_id in self._holders and not self._is_held_by_another(message_id):
            self.failed(message_id, _OVERFLOWED)

    def unread(self, message_id: bytes) -> None:
        """Leave a message to its sender: no program got it, or one has ended without handling it."""
        if message_id in self._holders:
            if self._is_held_by_another(message_id):
                return
            self._is_behind = True
            self._vacancies.take_back_kept(message_id)  # after `offer_early`, it has no arrival yet
        if len(self._unread) >= _REMEMBERED_MAX:
            for old in list(islice(self._unread, _REMEMBERED_MAX // 16)):
                del self._unread[old]
        self._unread[message_id] = None
        for arrival in self._awaited.get(message_id, ()):
            self._vacancies.take_back(arrival.message)
            arrival.source.settle(arrival, "unsubscribed")
            if self._logged.programs(arrival.message.topic):
                self._resend(arrival.message.topic)


def _group_key(subscription: Subscription) -> bytes:
    group = subscription.group
    return NO_GROUP if group is None else group_key_of(group.topic, group.group)
