"""Chooses the site for a job whose author has not: all sites get the message, and its id selects one of them.

It serves topics with a reader whose table has yet to come, and the
messages without an owner in the log: plain publishes, publishes to critical peers, and the wills of a lost site.
"""

from collections.abc import Callable

from msgspec.structs import replace

from dep2p.protocols.mqtt.dispatch import MqttDispatch
from dep2p.protocols.mqtt.job_copies import JobCopies, JobCopy, JobOrigin, JobRefusal, JobState
from dep2p.protocols.mqtt.job_ids import job_id_of
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.routing import SharedGroup, TopicRoute
from dep2p.protocols.mqtt.session import message_bytes
from dep2p.protocols.mqtt.site import MqttSite
from dep2p.protocols.services.group_choice import chosen_reader
from dep2p.types import PeerId


class JobElection:
    """This site's part in it."""

    def __init__(self, dispatch: MqttDispatch) -> None:
        self._dispatch = dispatch
        self._own = dispatch.realm.own
        self._space = dispatch.space
        self._table = dispatch.table
        self._jobs = dispatch.jobs
        self._taken = dispatch.taken
        self.copies: JobCopies = JobCopies(self._space, self._own)
        self._space.on_job_left.append(self.copies.store_done)

    def to_own_groups(
        self,
        route: TopicRoute,
        message: MqttMessage,
        message_id: bytes,
        now: float,
        is_late: bool = False,
        gets_it: Callable[[str], bool] = lambda _peer: True,
        origin: JobOrigin | None = None,
    ) -> None:
        """For a message that other sites get too: deliver it where its id selects this site, or else keep a copy."""
        for group in route.groups:
            job = replace(message, job_id=job_id_of(message_id, group.text))
            if self.copies.take_refused(group.text, job.job_id, origin):  # a replay, which no other site gets
                self._take_or_refuse(JobCopy(self._own, group.text, job, message_id), origin, now)
                continue
            sites = [each for each in group.sites if each in route.sites]
            informed = [each for each in sites if gets_it(each.peer)]
            key = group.text, job.job_id  # a will has the same one in each outage of its site
            is_new = self.copies.renew(*key) if job.will_id else not self._is_known(*key)
            if not is_new:
                continue
            has_no_part = not group.sessions and (informed or not sites)
            if has_no_part:
                continue
            peer = self._site_in_turn(group, sites if is_late or not group.sessions else informed, message_id, is_late)
            copy = JobCopy(peer, group.text, job, message_id)
            if peer != self._own and job.qos and self.copies.has_room(message_bytes(job)):
                self.copies.keep(copy, now)
            elif peer == self._own or not gets_it(peer) or job.qos:
                self._take_or_refuse(copy, origin, now)

    def _is_known(self, share: str, job_id: int) -> bool:
        return job_id in self._taken or self.copies.is_known(share, job_id)

    def _take_or_refuse(self, copy: JobCopy, origin: JobOrigin | None, now: float) -> None:
        dropped = self._space.counts["messages_dropped_backlog_full"]
        if copy.message.qos:  # another site may take it too, and then pass it to this one
            self._taken.add(copy.message.job_id)
        self._take(copy, now)
        if self._space.counts["messages_dropped_backlog_full"] > dropped:
            self._taken.forget(copy.message.job_id)
            self.copies.note_refused(copy.message.job_id, JobRefusal(now, copy.share, origin))

    def keep_for_workers(
        self,
        text: str,
        message: MqttMessage,
        message_id: bytes,
        now: float,
        gets_it: Callable[[str], bool],
        origin: JobOrigin | None = None,
    ) -> None:
        """Keep a job for workers that have yet to return after a restart, unless another site with workers gets it."""
        group, job = self._table.groups.get(text), replace(message, job_id=job_id_of(message_id, text))
        if group is not None and group.sessions:
            return
        is_served = group is not None and any(gets_it(each.peer) for each in group.sites)
        is_replay = self.copies.take_refused(text, job.job_id, origin)
        if is_replay or not (is_served or self._is_known(text, job.job_id)):
            self.copies.remember(text, job.job_id, JobState.DONE)
            self._taken.add(job.job_id)
            self._space.events.on_job_taken(job, message_id)
            self._jobs.add(text, job, is_owed=True)
            self._dispatch.hand_out(text, now)

    def _site_in_turn(self, group: SharedGroup, sites: list[MqttSite], message_id: bytes, is_late: bool) -> PeerId:
        """Another site may long have done a late job, so one of them is asked first."""
        own, active = self._own, [each.peer for each in group.active(sites)]
        if is_late and sites:
            peers = active or [each.peer for each in sites]
        else:
            peers = active + [own] * bool(group.connected()) or [own, *(each.peer for each in sites if each.is_up)]
        return chosen_reader(peers, message_id) or own

    def take_over(self, copy: JobCopy, now: float) -> None:
        """Act on a job that its site will not do: ask the next site that may have it, or else take it."""
        group, waived = self._table.groups.get(copy.share), (*copy.waived, copy.peer)
        for site in group.sites if group is not None and copy.message_id else ():
            if site.is_up and site.peer not in waived:
                self.copies.keep(JobCopy(site.peer, copy.share, copy.message, copy.message_id, waived=waived), now)
                return
        self._taken.add(copy.message.job_id, is_late=True)
        self._take(copy, now, is_owed=True)  # its publisher has a receipt already

    def _take(self, copy: JobCopy, now: float, *, is_owed: bool = False) -> None:
        self._space.events.on_job_taken(copy.message, copy.message_id)
        self.copies.drop(copy.message.job_id)
        self.copies.remember(copy.share, copy.message.job_id, JobState.DONE)
        if (group := self._table.groups.get(copy.share)) is None or (
            is_owed and self._jobs.first(copy.share) is not None
        ):
            self._jobs.add(copy.share, copy.message, is_owed=is_owed)
            self._dispatch.hand_out(copy.share, now)
        else:
            self._dispatch.to_group(
                group, [] if group.connected() else self._dispatch.sites_of(group, copy.message), copy.message, now
            )

    def take_over_from(self, lost: MqttSite, now: float, *, is_final: bool = False) -> None:
        """Give a lost site's jobs to connected workers. It may have done some, so those of QoS 2 must wait for it."""
        for share, copies in self.copies.of_site(lost.peer).items():
            group = self._table.groups.get(share)
            has_workers = group is not None and (group.connected() or group.active(group.sites))
            for job_id, copy in list(copies.items()) if has_workers or is_final else ():
                if copy.message.qos == 1 or not copy.is_taken:
                    lost.questions.pop(job_id, None)
                    self.take_over(copy, now)
                elif is_final:
                    self.copies.drop(job_id)
                    self._space.lose("messages_dropped_site_gone")
