"""Stores received publishes in this node's captures, each with its author's signature.

A capture ignores a message that it has already, so any step here may be repeated.
"""

from collections.abc import Mapping

from msgspec import structs

from dep2p.base.topic_patterns import matches
from dep2p.errors import (
    Dep2pError,
    MessageTooLargeError,
    NotOwnerError,
    ProtocolError,
    QueueFullError,
    RateLimitedError,
    StoreError,
    StreamClosedError,
)
from dep2p.gossipsub.headers import OwnHeader
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.delivery.base.signatures import SignedRecords
from dep2p.node.history.capture.chain_links import is_brought_to
from dep2p.node.history.capture.service import Captures
from dep2p.node.pubsub.logged import mark_of
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.records import CopyPurpose
from dep2p.types import PeerId


class CaptureIntake:
    """The captures' part in receiving."""

    def __init__(self, own: PeerId, pubsub: PubSub, captures: Captures) -> None:
        self._mark = mark_of(own)
        self._pubsub = pubsub
        self._captures = captures

    async def store(self, arrivals: list[Arrival]) -> bool:
        """Commit those messages that a capture here wants, and set ``is_kept`` or ``refusal`` on each of them.

        Returns False if the caller must try again later. Raises ProtocolError.
        """
        arrivals = [each for each in arrivals if each.purpose is not CopyPurpose.NO_CAPTURES]
        captured = {topic for topic in {each.message.topic for each in arrivals} if self._captures.captures_here(topic)}
        wanted: list[Arrival] = []
        for each in arrivals:
            topic = each.message.topic
            if topic not in captured:
                if not self._is_due_here(each):
                    continue
                if any(matches(one.pattern, topic) for one in self._captures.own_captures()):
                    return False  # its queue is there, and has yet to start
                each.refusal = MessageOutcome(OutcomeCode.NO_CAPTURE, "no queue there captures the topic now")
            elif each.record is not None and self.precedes_backfill(each):
                each.record = structs.replace(each.record, purpose=CopyPurpose.NO_CAPTURES)
            else:
                wanted.append(each)
        signed, errors = await self._commit(wanted)
        if any(_is_temporary(errors[each.message.id], each) for each in signed if each.message.id in errors):
            return False
        for each in signed:
            if (error := errors.get(each.message.id)) is None:
                each.is_kept = True
            else:
                code = OutcomeCode.TOO_LARGE if isinstance(error, MessageTooLargeError) else OutcomeCode.CAPTURE_FAILED
                each.refusal = MessageOutcome(code, f"it was not captured: {error}")
                self._pubsub.router_trace.not_captured("a capturing queue", [each.message])
        return True

    def wants_all(self, first: Arrival, topics: set[str]) -> bool:
        """Whether the captures take every message of a uniform batch, given its first message and its topics."""
        return self._captures.captures_all(topics) and not self.precedes_backfill(first)

    async def store_all(self, arrivals: list[Arrival]) -> bool:
        """Commit a batch that satisfies `wants_all`, and return whether all is stored. If not, `store` sorts it out."""
        signed, errors = await self._commit(arrivals)
        return len(signed) == len(arrivals) and not errors

    async def _commit(self, arrivals: list[Arrival]) -> tuple[list[Arrival], Mapping[bytes, Dep2pError]]:
        """Store the messages that have a signature. Returns those, and by message id the errors of any that failed."""
        signed = self._proved(arrivals)
        deadlines = {each.message.id: each.late_at_s for each in signed if each.late_at_s is not None}
        return signed, await self._captures.store([each.message for each in signed], deadlines) if signed else {}

    def _is_due_here(self, arrival: Arrival) -> bool:
        """Whether the author counts on a capture at this member to store the message."""
        return arrival.purpose is not CopyPurpose.READERS or is_brought_to(arrival.message.headers, self._mark)

    def precedes_backfill(self, arrival: Arrival) -> bool:
        """Whether a message for this node's programs was addressed only to captures that have ended since.

        Its author will bring it again for the capture here, behind the earlier messages that waited for those.
        """
        if self._is_due_here(arrival) or OwnHeader.CAPTURED_BY not in arrival.message.headers.own_keys:
            return False
        headers, (capturing, _patterns) = arrival.message.headers, self._captures.of_topic(arrival.message.topic)
        return not any(is_brought_to(headers, mark_of(each)) for each in capturing)

    def _proved(self, arrivals: list[Arrival]) -> list[Arrival]:
        """Verify the authors' signatures, which a capture stores, and return the signed messages.

        Raises ProtocolError for an invalid signature.
        """
        checked: SignedRecords | None = None
        for each in arrivals:
            if each.signed is not None:
                each.signed.prove(each.message, each.index)
            if not each.message.signature:  # it has come in the single form
                each.refusal = MessageOutcome(OutcomeCode.CAPTURE_FAILED, "its author did not know of the capture")
            elif checked is None or each.signed is not checked:  # one signature covers all records of a frame
                if self._pubsub.check_signature(each.message) is not None:
                    raise ProtocolError("a message for a capturing queue does not have its author's signature")
                checked = each.signed
        return [each for each in arrivals if each.message.signature]


def _is_temporary(error: Dep2pError, arrival: Arrival) -> bool:
    """Whether a capture's error is temporary, so that storing is retried.

    A full or rate-limited queue is retried only for an MQTT client, which has no receipt to report the failure.
    """
    if isinstance(error, StreamClosedError | NotOwnerError):
        return True
    if isinstance(error, StoreError):
        return not error.is_about_batch
    return arrival.is_from_client and isinstance(error, QueueFullError | RateLimitedError)
