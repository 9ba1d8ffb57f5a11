"""Builds the parts that serve this node's subscriptions, and tells them when a subscription opens or closes."""

from collections.abc import Callable, Sequence

from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.programs.ended_scripts import EndedScripts
from dep2p.node.delivery.programs.endings import ProgramEndings
from dep2p.node.delivery.programs.failed_here import FailedHere
from dep2p.node.delivery.programs.filters import ProgramFilters
from dep2p.node.delivery.programs.gaps import ProgramGaps
from dep2p.node.delivery.programs.intake import ProgramIntake
from dep2p.node.delivery.programs.message_states import MessageStates
from dep2p.node.delivery.programs.seat_store import SeatStore
from dep2p.node.delivery.programs.seats import ProgramSeats
from dep2p.node.delivery.programs.verdicts import ProgramVerdicts
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.types import ProgramOutcomes


class LocalPrograms:
    """The programs of one realm. ``resend`` makes senders resend what waits for a topic or pattern."""

    def __init__(self, log: MessageLog, pubsub: PubSub, resend: Callable[[str], None]) -> None:
        context, store = log.context, SeatStore(log)
        self._pubsub = pubsub
        self.states: MessageStates = MessageStates(context, store.table)
        scripts = EndedScripts(context, self.states, lambda arrival: self.endings.end_leftover(arrival))
        verdicts = self._verdicts = ProgramVerdicts(self.states, store, scripts, pubsub.logged, resend)
        self.seats: ProgramSeats = ProgramSeats(context, pubsub, store, verdicts, scripts, FailedHere(log))
        self.filters: ProgramFilters = ProgramFilters(context, verdicts.on_filter_gone)
        self.gaps: ProgramGaps = ProgramGaps(self.seats, self.filters, pubsub.logged)
        self.endings: ProgramEndings = ProgramEndings(self.seats, self.filters, pubsub)
        self.intake: ProgramIntake = ProgramIntake(context, pubsub, self.seats, verdicts)
        self.outcomes: ProgramOutcomes = ProgramOutcomes(
            opened=self._opened,
            closed=self._closed,
            put_gossiped=self.intake.put_gossiped,
            handled=verdicts.handled,
            failed=verdicts.failed,
            late=verdicts.late_at_worker,
            unread=verdicts.give_back,
        )

    def restore(self) -> None:
        """Load the subscriptions and seats of the last run, so that messages wait for their programs."""
        self.filters.restore()
        self.seats.restore()

    @property
    def is_unused(self) -> bool:
        """Whether no program of this node subscribes, did so lately, or is expected to."""
        return self.filters.is_empty and not self.seats.table.logs and self.states.is_idle

    def ignores(self, arrivals: Sequence[Arrival], topics: set[str]) -> bool:
        """Whether no program of this node reads the topics of these messages, did so lately, or is expected to."""
        if self.is_unused:
            return True
        filters = {*self.filters.known(), *self.seats.table.logs}
        if not filters.isdisjoint(topics):
            return False
        if any(any(map(matcher(each), topics)) for each in filters if has_wildcard(each)):
            return False
        return not self.states.knows_any([each.message.id for each in arrivals])

    def _opened(self, name: str, subscription: Subscription) -> None:
        self._pubsub.joined.readers_changed(name)
        self.seats.scripts.end_now(name)
        if subscription.is_program:
            self.seats.scripts.opened(name, is_script=subscription.keep_seat is False)
            if subscription.group is None:
                self.seats.open(name, subscription)
        self.gaps.tell_new_program()
        self._update_filter(name, subscription)
        self._verdicts.resend(name)

    def _closed(self, name: str, subscription: Subscription) -> None:
        self._pubsub.joined.readers_changed(name)
        if subscription.is_program and subscription.group is None:
            self.seats.close(subscription)
        self._update_filter(name, subscription)
        if self.intake.is_bypassed(subscription):  # those messages must enter its empty seat before any later one
            self._verdicts.resend(name)

    def _update_filter(self, name: str, subscription: Subscription) -> None:
        topic = self._pubsub.topics_by_name.get(name)
        subscribed = () if topic is None else topic.subscriptions
        programs = (one for one in subscribed if one.is_program)  # lazily, since a topic may have thousands
        if subscription.keep_seat is False:
            self.filters.set_unkept(name, is_open=any(one.keep_seat is False for one in programs))
        else:
            self.filters.set(name, is_open=any(one.keep_seat is not False for one in programs))
        self._verdicts.room.wake_all()  # a blocked link has other programs to look at now
