"""Passes an operator's retry of set-aside messages from a copy to the member that reads the durable name.

Nothing is stored, since a subscription that starts later gets those messages first anyway.
"""

from dep2p.errors import Dep2pError
from dep2p.node.history.capture.positions.saved_positions import PositionNote
from dep2p.node.history.capture.sources import CaptureSource, Sources
from dep2p.protocols.capture.aside import encode_keys
from dep2p.protocols.capture.wire import Capture, RetryBegun, RetryFailed
from dep2p.types import PeerId


async def ask_for_retry(sources: Sources, capture: Capture, note: PositionNote, keys: set[bytes]) -> None:
    """Have the name's subscription end the pauses of these messages. Raises ``ValueError`` if it cannot.

    The reader's own errors are not passed on, because a caller would take them for a failure of this copy.
    """
    request = RetryFailed(
        capture=capture,
        topic=note.topic,
        durable=note.name,
        token=note.token,
        epoch=note.saved.epoch,
        keys=encode_keys(keys),
    )
    reader = f"the member {note.member}, which reads {note.name!r},"
    try:
        reply = await sources.ask(CaptureSource(PeerId(note.member), capture), request, RetryBegun)
    except Dep2pError as error:
        raise ValueError(f"{reader} does not answer: start it and its program ({error})") from None
    if not reply.is_subscribed:
        raise ValueError(f"no program is reading {note.name!r}: start it, and it gets the messages first")
