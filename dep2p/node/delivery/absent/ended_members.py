"""Deletes what this node stores for sending to members that will not come back, such as the runs of a short program.

Invariant: only numbers and notes are deleted. A member with a waiting or a listed lost message keeps all it has.
"""

from typing import Final

import trio

from dep2p.node.delivery.absent.vanished import VanishedReaders
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.types import PeerId

_SWEEP_S: Final = 600.0


async def forget_ended_members(log: MessageLog, known: KnownReaders, vanished: VanishedReaders) -> None:
    """Forget the members that two sweeps in a row have found ended, until cancelled.

    It takes two, because a leaf holds few records, and a node that has just started may hold none.
    """
    gate = log.context.gate

    def has_ended(peer: PeerId) -> bool:
        if peer == known.own or peer in known.directory.members or peer in vanished.absences:
            return False
        return gate.member(peer) is None and not (gate.topology.is_expected_back(peer) or log.is_connected(peer))

    before = set[PeerId]()
    while True:
        await trio.sleep(_SWEEP_S)
        ended = sorted(filter(has_ended, log.stored_peers()))
        log.forget([peer for peer in ended if peer in before])
        before = set(ended)
