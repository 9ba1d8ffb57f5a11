"""A consumer that the daemon holds for a control client, and the watch over that client's signs of life."""

import contextlib
from collections.abc import Sequence

import trio

from dep2p.base.flag import Flag
from dep2p.errors import Dep2pError
from dep2p.node.queues.consumer import Consumer
from dep2p.node.queues.types import MessageDelivery
from dep2p.protocols.queues.clients.read_receipts import Key, ReadReceipts
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle, Settled


class WatchedConsumer:
    """The shell of `ReadReceipts`: it releases the messages that the client has not read."""

    def __init__(self, consumer: Consumer, *, asks_first: bool) -> None:
        self.consumer = consumer
        self.receipts: ReadReceipts = ReadReceipts(asks_first=asks_first)
        self.is_stopped: bool = False
        """Whether the client gets nothing more, and its unread messages went to other consumers."""
        self.skipped: trio.Semaphore = trio.Semaphore(0)
        """The late messages that the client has skipped. A loop with a count needs another one for each."""
        self._is_winding_down = False
        self._maybe_begun: set[Key] = set()
        """The deliveries without a receipt or a result that `wind_down` could not release."""
        self._taken_late: list[Key] = []
        self._has_taken_late = trio.Event()
        self._sent = Flag(trio.Event)
        self._heard = Flag(trio.Event)
        self._wound_down = trio.Event()

    def set_ready(self, max_in_flight: int) -> None:
        """Set the client's window, unless it gets nothing more."""
        if not (self.is_stopped or self._is_winding_down):
            self.consumer.set_ready(max_in_flight)

    def send(self, deliveries: Sequence[MessageDelivery]) -> bool:
        """Note deliveries for the client. Returns False when it takes no more: they are released then."""
        if self.is_stopped or self._is_winding_down:
            self.release([(each.partition, each.seq) for each in deliveries])
            return False
        self.receipts.sent([((each.partition, each.seq), each.deadline_s) for each in deliveries], trio.current_time())
        self._sent.set()
        return True

    def heard(self, read: int | None, results: Sequence[DeliveryResult]) -> None:
        """Note a call of the client; see `ReadReceipts.heard`."""
        settled = [(each.partition, each.seq) for each in results if each.kind != Settle.TOUCH]
        self.receipts.heard(read, settled, trio.current_time())
        if self._maybe_begun:
            self._maybe_begun.difference_update(settled)

    def taking(self, read: int | None) -> None:
        """Note a receipt that comes without results, before `heard`: the client begins its message now."""
        if late := self.receipts.taken_late(read, trio.current_time()):
            self._taken_late += late
            self._has_taken_late.set()

    async def renew_taken(self) -> None:
        """Restart the timeout of each message that has waited for a busy client, which counts it from its read.

        Even a window of one has such messages: the next one is sent as soon as a running job is lost with its broker.
        """
        while True:
            await self._has_taken_late.wait()
            keys, self._taken_late, self._has_taken_late = self._taken_late, [], trio.Event()
            if touches := [DeliveryResult(Settle.TOUCH, *key) for key in keys if self.consumer.holds(*key)]:
                with contextlib.suppress(Dep2pError):  # the broker is lost, and the messages with it
                    self.touched(await self.consumer.confirm_in_time(touches))

    def touched(self, settled: Settled) -> None:
        """Note the new deadlines in a broker's answer."""
        for partition, seq, left_ms in settled.touched:
            self.receipts.touched((partition, seq), trio.current_time() + left_ms / 1000)

    def answered(self) -> None:
        """Note that the results of a call are applied: the consumer may end behind them."""
        self._heard.set()
        if self._is_winding_down and not self._holds_any():
            self._wound_down.set()

    def _holds_any(self) -> bool:
        now = trio.current_time()
        return self.receipts.first_unread() is not None or self.receipts.busy_until(now) > now

    async def wind_down(self, timeout_s: float) -> None:
        """Deliver nothing more, ask for prefetched messages back, and wait for the results of the others."""
        self.set_ready(0)
        self._is_winding_down = True
        if self.consumer.on_recall is not None:
            self.consumer.on_recall()
        with trio.move_on_after(timeout_s if self._holds_any() else 0):
            await self._wound_down.wait()
        if not self._wound_down.is_set() and (unread := self.receipts.unread_at_stop()):
            self._maybe_begun = set(self.receipts.unread()).difference(unread)
            self.stop(unread)
            self.consumer.write_results()

    def daemon_stops(self) -> None:
        """Keep the partitions of a client that is busy: a loop, a command or a thread works on without its daemon."""
        if self._is_winding_down and (self._maybe_begun or self._holds_any()):
            self.consumer.keep_partitions()

    def disconnected(self) -> None:
        """Release the messages that cannot have ended the client."""
        self.release(self.receipts.unread_at_loss())
        self._wound_down.set()

    def stop(self, unread: Sequence[Key]) -> None:
        """Deliver nothing more, and release these messages."""
        self.is_stopped = True
        self.consumer.set_ready(0)
        self.receipts.give_up()
        self.release(unread)

    def release(self, keys: Sequence[Key]) -> None:
        """Release messages, the last one first: each goes to the front, so that their order stays."""
        if keys:
            self.consumer.settle([DeliveryResult(Settle.RELEASE, *key) for key in reversed(keys)])

    async def until_stalled(self) -> int:
        """Return when the client has let a message time out unread, and works on no other. Returns the number of
        messages that were released."""
        receipts = self.receipts
        while True:
            receipts.busy_until(trio.current_time())  # forgets the messages that timed out
            first = receipts.first_unread()
            if first is None:
                self._sent.clear()
                await self._sent.wait()
                continue
            nearly_at, overdue_at = first
            await trio.sleep_until(nearly_at)
            if receipts.first_unread() == first:
                await self._hold_until(overdue_at)
                if receipts.first_unread() == first:
                    break
        unread = receipts.unread_at_timeout()
        self.stop(unread)
        while (until := receipts.busy_until(now := trio.current_time())) > now:
            self._heard.clear()
            with trio.move_on_at(until):
                await self._heard.wait()
        return len(unread)

    async def _hold_until(self, overdue_at: float) -> None:
        """Give the client its whole time. The touch keeps the broker from counting the attempts before the release."""
        touches = [DeliveryResult(Settle.TOUCH, *key) for key in self.receipts.unread()]
        with trio.move_on_at(overdue_at):
            with contextlib.suppress(Dep2pError):  # the broker is lost, and the messages with it
                await self.consumer.confirm(touches)
            await trio.sleep_forever()
