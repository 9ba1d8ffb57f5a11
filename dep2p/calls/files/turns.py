"""The files that one program sends to one receiver: they take turns, and wait as long as one of them moves."""

import math
from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakValueDictionary

import anyio

from dep2p.base.seams import entropy
from dep2p.calls.files.transfer import TRANSFERS_PER_PEER_MAX, FileTransfer
from dep2p.errors import FileTransferError
from dep2p.protocols.messaging.file_transfer import FileVerdictCode
from dep2p.protocols.timing.backoff import Backoff
from dep2p.types import PeerId

_BUSY_BACKOFF: Final = Backoff(first_s=0.2, max_s=5.0)


class _Receiver:
    """What a program's transfers know of one member."""

    def __init__(self) -> None:
        self.moved_at_s = -math.inf


# An entry lasts as long as a call holds it. That call also holds the program, whose id thus stays its own.
_lines: Final[WeakValueDictionary[tuple[object, ...], "FileLine"]] = WeakValueDictionary()
_receivers: Final[WeakValueDictionary[tuple[int, PeerId], _Receiver]] = WeakValueDictionary()


class FileLine:
    """The files that a program is sending to one destination, and those that wait for their turn."""

    def __init__(self, program: object) -> None:
        self._program = program
        self._turns = anyio.Semaphore(TRANSFERS_PER_PEER_MAX)
        self._receiver = _Receiver()
        self.is_under_way: bool = False
        """Whether the receiver has accepted one of these files, and none has given up since. The next file then
        outlasts an outage too: among many small files, an outage seldom begins in the middle of one."""

    def note_receiver(self, peer: PeerId) -> None:
        """Share the progress with the program's other lines to this member, which may call it by another name."""
        self._receiver = _receivers.setdefault((id(self._program), peer), self._receiver)

    def note_progress(self) -> None:
        """Let the waiting files wait on."""
        self._receiver.moved_at_s = anyio.current_time()

    async def send_in_turn(self, send: Callable[[], Awaitable[FileTransfer]], timeout_s: float) -> FileTransfer:
        """Call ``send`` when the receiver has room. Raises FileTransferError ``busy`` after ``timeout_s`` in which none
        of the program's transfers to it has moved."""
        began_s = anyio.current_time()

        def patience_s() -> float:
            return max(began_s, self._receiver.moved_at_s) + timeout_s - anyio.current_time()

        if not await self._take_turn(patience_s):
            raise FileTransferError(
                f"the receiver is busy: it takes {TRANSFERS_PER_PEER_MAX} of your files at a time, and none of them "
                f"has moved for {timeout_s:g} s",
                FileVerdictCode.BUSY.value,
            )
        try:
            refusals = 0
            while True:
                try:
                    return await send()
                except FileTransferError as error:  # other programs of this member may hold the receiver's places
                    if error.reason != FileVerdictCode.BUSY.value or patience_s() <= 0:
                        raise
                refusals += 1
                await anyio.sleep(_BUSY_BACKOFF.jittered(refusals, entropy.rng()))
        finally:
            self._turns.release()

    async def _take_turn(self, patience_s: Callable[[], float]) -> bool:
        waiting, has_turn = anyio.CancelScope(), False

        # A new timeout around `acquire` after each progress would send the file to the back of the line.
        async def watch() -> None:
            while (left_s := patience_s()) > 0:  # noqa: ASYNC110 - it sleeps until a deadline
                await anyio.sleep(left_s)
            waiting.cancel()

        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(watch)
                with waiting:
                    await self._turns.acquire()
                    has_turn = True
                tasks.cancel_scope.cancel()
        except BaseException:
            if has_turn:
                self._turns.release()
            raise
        return has_turn


def line_of(program: object, *destination: object) -> FileLine:
    """Return the line that a node's or a client's calls with this destination share."""
    return _lines.setdefault((id(program), *destination), FileLine(program))
