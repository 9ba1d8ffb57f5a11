"""One question to the router over UDP, and its answer."""

from collections.abc import Callable
from typing import Final

import trio

from dep2p.errors import ProtocolError
from dep2p.host.counters import Counters
from dep2p.host.port_mapping.interface import Gateway, NoAnswerError

TRIES_S: Final = (0.25, 0.5, 1.0, 2.0)
"""The timeout after each transmission of a request: the start of the schedule in RFC 6886, section 3.1."""
_DATAGRAM_BYTES: Final = 2_048
_MALFORMED_MAX: Final = 64
"""After this many malformed replies to one request, the router counts as unresponsive."""


async def ask[T](gateway: Gateway, question: bytes, take: Callable[[bytes], T], counters: Counters) -> T:
    """Send a question and return what ``take`` makes of the answer.

    The socket is connected, so that the kernel takes datagrams from the router's address and port alone. ``take``
    raises ProtocolError for what is no answer to the question: it is counted and dropped. Raises NoAnswerError.
    """
    wrong = 0
    with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as sock:
        try:
            await sock.bind((gateway.own_host, 0))
            await sock.connect((gateway.host, gateway.mapping_port))
            for wait_s in TRIES_S:
                with trio.move_on_after(wait_s):
                    await sock.send(question)
                    while wrong < _MALFORMED_MAX:
                        data, sender = await sock.recvfrom(_DATAGRAM_BYTES)
                        try:
                            if sender != (
                                gateway.host,
                                gateway.mapping_port,
                            ):  # it came before the socket was connected
                                raise ProtocolError("another machine answers")
                            return take(data)
                        except ProtocolError:
                            wrong += 1
                            counters.add("port_mapping_answers_malformed")
        except OSError as error:  # above all: the router says that nothing listens on the port
            raise NoAnswerError(f"the router refuses: {error.strerror or error}") from None
    raise NoAnswerError("the router does not answer")
