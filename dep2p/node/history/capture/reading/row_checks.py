"""Decides whether a stored message may reach a program. A reader trusts no copy, so it checks each message itself."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.errors import PeerNotFoundError, PublishRefusedError, SealedContentError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain_links import chain_place, exact_previous
from dep2p.node.history.capture.envelope import authentic, message_in, sender_of, stream_of
from dep2p.node.history.capture.reading.context import ReaderContext
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.sources import CaptureSource, CopyClock
from dep2p.protocols.capture.position import OUT_OF_TURN, Step
from dep2p.protocols.capture.wire import Opened, Row
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId

_FORGED: Final = "a stored message does not have its author's signature"
_DENIED: Final = "the author of a stored message had no right to publish it"
_SEALED: Final = "a stored message is sealed with a key that this node lacks"

Places = dict[tuple[bytes, int], TopicMessage]
"""Messages by stream and seqno."""


class RowChecks:
    """Checks the topic, the author's right and the seal of stored messages, and recognises repeats."""

    def __init__(self, context: ReaderContext, topic: str, progress: ReadProgress) -> None:
        self._context = context
        self._topic = topic
        self._progress = progress
        self._is_wanted = matcher(topic)
        self._clock = CopyClock()

    def use_clock(self, clock: CopyClock) -> None:
        """Set the clock of the copy that is read now, since an author's right is judged at the time of storing."""
        self._clock = clock

    async def learn_authors(self, rows: Sequence[Row]) -> bool:
        """On a leaf, which knows few members, fetch the rights of these rows' authors. Return whether that worked."""
        messages = filter(None, map(message_in, rows))
        return await self._context.sources.learn_authors([sender_of(message.author) for message in messages])

    def checked(
        self, source: CaptureSource, log: int, row: Row, signed: RpcMessage | None, is_repaired: bool
    ) -> tuple[Step, TopicMessage] | None:
        """Check a stored message, and return its position update and its decoded form.

        ``signed`` is None if its signature is invalid. For a repeat or a message that fails a check, move the position
        past it and return None.
        """
        progress, position = self._progress, self._progress.position
        seq = row[0]
        if signed is None:
            progress.refuse(Step(log, seq), _FORGED)
            return None
        stream, seqno, previous, place = stream_of(signed), int.from_bytes(signed.seqno), 0, None
        if signed.headers.own:
            chain = source.capture.pattern if has_wildcard(self._topic) else self._topic
            previous = exact_previous(signed.headers, chain)
            place = chain_place(signed.headers, stream, seqno, self._topic)
        step = Step(log, seq, stream, seqno, previous, is_repaired, place=place)
        looks_repeated = position.is_repeat(log, stream, seqno, is_repaired)
        if looks_repeated and not (place is not None and position.chains.is_ahead(place)):
            is_doubtful = not source.capture.is_last_only and position.may_have_forgotten(step)
            progress.take(replace(step, is_repeat=True, is_doubtful=is_doubtful))
            return None
        if not self._is_wanted(signed.topic):
            progress.refuse(Step(log, seq), _FORGED)
            return None
        return self._opened(step, signed, source.peer, row)

    async def check_again(
        self, source: CaptureSource, opened: Opened, rows: Sequence[Row], wanted: set[tuple[bytes, int]]
    ) -> Places:
        """Return those rows at the ``wanted`` places that pass the checks, for messages that were set aside.

        Raises Dep2pError.
        """
        if self._context.pubsub.hubs.is_leaf and not await self.learn_authors(rows):
            raise PeerNotFoundError("the rights of its author are not known yet")
        found: Places = {}
        for row, signed in authentic(rows, self._context.pubsub.check_signature):
            if signed is not None and (place := (stream_of(signed), int.from_bytes(signed.seqno))) in wanted:
                if checked := self._opened(Step(opened.log, OUT_OF_TURN, seqno=place[1]), signed, source.peer, row):
                    found[place] = checked[1]
        return found

    def _opened(self, step: Step, signed: RpcMessage, peer: PeerId, row: Row) -> tuple[Step, TopicMessage] | None:
        """Check the author's right and unseal the body; or refuse the message and return None."""
        at_us = row[1]
        gate, sender, topic, body = self._context.gate, sender_of(signed.author), signed.topic, signed.data
        if not self._context.sources.may_have_published(signed, self._clock.local_us(at_us) / 1e6, peer):
            self._progress.refuse(self._progress.after_counted_gap(Step(step.log, step.seq, place=step.place)), _DENIED)
            return None
        if is_sealed(body):
            try:
                body = gate.sealer.open("topic", topic, body)
            except SealedContentError:
                self._progress.refuse(self._progress.after_counted_gap(step), _SEALED)
                return None
        times_s = at_us / 1e6, self._progress.subscription.deadline_of(row)
        return step, TopicMessage(topic, body, sender, step.seqno, signed.id, peer, signed.headers, *times_s)

    async def passes_validators(self, message: TopicMessage) -> bool:
        """Return whether the validators that programs have set for the message's topic accept it."""
        validators = self._context.pubsub.validators
        try:
            await validators.judge_own(message.topic, message.body, message.sender, message.headers)
        except PublishRefusedError:
            return False
        return True
