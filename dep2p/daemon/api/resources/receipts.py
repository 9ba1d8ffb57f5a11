"""Reliable messages that control clients have sent, so that they can wait for the ends of those."""

from collections import OrderedDict
from typing import Final

from dep2p.base.limits import Limits
from dep2p.control.replies import DeliveryReceipt
from dep2p.errors import DeliveryUnknownError
from dep2p.node.delivery.receipts import Receipt
from dep2p.protocols.delivery.outcome_codes import AWAITS_RESTART, OutcomeCode

_ENDED_MAX: Final = 65_536
_WAITING_MIN: Final = 16_384
_REVIEW_ITEMS: Final = 1_024


def receipt_reply(receipt: Receipt) -> DeliveryReceipt:
    """Return the state of a message as the API shows it."""
    code = receipt.code
    return DeliveryReceipt(
        id=receipt.id,
        peer=receipt.peer,
        state=str(receipt.state),
        tries=receipt.tries,
        reason=AWAITS_RESTART.text if code is OutcomeCode.AWAITS_RESTART else receipt.reason,
        code=code.value,
        may_have_been_taken=receipt.may_have_been_taken,
    )


class ReceiptTable:
    """The latest receipts by their ids. A receipt keeps its body in memory, so only its outcome stays after its end."""

    def __init__(self, limits: Limits) -> None:
        self._items_max = max(_WAITING_MIN, 2 * limits.delivery_queue_items_max)
        self._bytes_max = 2 * limits.delivery_queue_bytes_max
        self._waiting: dict[str, Receipt] = {}
        self._ended: OrderedDict[str, DeliveryReceipt] = OrderedDict()
        self._review_at = _REVIEW_ITEMS
        self._new_bytes = 0

    def __len__(self) -> int:
        return len(self._waiting) + len(self._ended)

    def add(self, *receipts: Receipt) -> None:
        """Remember the receipts of one message."""
        for each in receipts:
            self._waiting[each.id] = each
        self._new_bytes += len(receipts[0].body) if receipts else 0
        if len(self._waiting) >= self._review_at or self._new_bytes > self._bytes_max // 8:
            self._review()

    def _review(self) -> None:
        """Beyond the bounds, the oldest are forgotten."""
        before, self._waiting = self._waiting, {}
        for name, receipt in before.items():
            if receipt.has_ended:
                self._ended[name] = receipt_reply(receipt)
            else:
                self._waiting[name] = receipt
        while len(self._ended) > _ENDED_MAX:
            self._ended.popitem(last=False)
        size_bytes, body = 0, b""
        for count, (name, receipt) in enumerate(reversed(list(self._waiting.items()))):
            if receipt.body is not body:  # the readers of a message share it
                size_bytes += len(body := receipt.body)
            if count >= self._items_max or size_bytes > self._bytes_max:
                del self._waiting[name]
        self._review_at, self._new_bytes = len(self._waiting) * 9 // 8 + _REVIEW_ITEMS, 0

    def reply(self, receipt: Receipt) -> DeliveryReceipt:
        """Do `receipt_reply`. A message that has moved has another id, by which its client asks from then on."""
        reply = receipt_reply(receipt)
        if reply.id not in self._waiting and reply.id not in self._ended:
            self.add(receipt)
        return reply

    def find(self, message_id: str) -> Receipt | DeliveryReceipt:
        """Return the receipt of a message, or its outcome. Raises DeliveryUnknownError."""
        receipt = self._waiting.get(message_id) or self._ended.get(message_id)
        if receipt is None:
            raise DeliveryUnknownError(
                f"this daemon does not know how the message {message_id[:120]!r} ended: it has not accepted it since "
                f"it started, or has forgotten it. It remembers {self._items_max:,} pending receipts; to wait for "
                "more at once, set limits.delivery_queue_items_max to their number"
            )
        return receipt
