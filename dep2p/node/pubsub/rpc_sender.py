"""RPCs on their way into the queues of their recipients: encoded once, or only when they are written."""

from collections.abc import Callable
from typing import Final

from dep2p.gossipsub.codecs.realm_batch import whole_batch_at
from dep2p.gossipsub.codecs.split import RPC_BYTES, batch_bytes, message_bytes
from dep2p.gossipsub.effects import Lane, Send
from dep2p.gossipsub.rpc import Rpc, RpcMessage
from dep2p.node.pubsub.peer_links import PubSubLinks
from dep2p.node.pubsub.send_queue import UnsentMessage
from dep2p.node.pubsub.wire_formats import Wire
from dep2p.types import PeerId

_CONTROL: Final = Lane.CONTROL  # looking up a member of an enumeration costs as much as a small call


class RpcSender:
    """Performs `Send`."""

    def __init__(self, links: PubSubLinks, wire: Wire, on_dropped: Callable[[PeerId, Rpc, Lane], None]) -> None:
        """``on_dropped``: called with each recipient whose queue did not take the RPC."""
        self._links = links
        self._frame = wire.frame
        self._idontwant_ids_max = wire.idontwant_ids_max
        self._encode = wire.codec.encode
        self._on_dropped = on_dropped
        self._unwanted: dict[tuple[PeerId, ...], list[bytes]] = {}

    def send(self, send: Send) -> None:
        """Queue an RPC, which has messages or control but never both. IDONTWANT waits for `flush`."""
        rpc, lane = send.rpc, send.lane
        if len(rpc.messages) == 1:
            self.put_message(send.peers, rpc.messages[0])
        elif rpc.messages:
            self._put_messages(send.peers, rpc.messages)
        elif rpc.idontwant and lane is _CONTROL and rpc == Rpc(idontwant=rpc.idontwant):
            self._unwanted.setdefault(send.peers, []).extend(rpc.idontwant)
        else:
            self._put(send.peers, rpc, lane)

    def flush(self) -> None:
        """Send the IDONTWANT of all messages of one read as one RPC."""
        if self._unwanted:
            unwanted, self._unwanted = self._unwanted, {}
            for peers, ids in unwanted.items():
                for start in range(0, len(ids), self._idontwant_ids_max):
                    self._put(peers, Rpc(idontwant=tuple(ids[start : start + self._idontwant_ids_max])), _CONTROL)

    def _put(self, peers: tuple[PeerId, ...], rpc: Rpc, lane: Lane) -> None:
        frame = b"".join(map(self._frame, self._encode(rpc)))
        for peer in peers if frame else ():
            queue = self._links.queue_of(peer)
            if queue is None or not queue.put(lane, frame, rpc):
                self._on_dropped(peer, rpc, lane)

    def put_message(self, peers: tuple[PeerId, ...], message: RpcMessage) -> tuple[PeerId, ...]:
        """Queue a message; return the peers whose queues did not take it."""
        dropped: tuple[PeerId, ...] = ()
        links = self._links
        entry = UnsentMessage(message, message_bytes(message) + RPC_BYTES)
        for peer in peers:
            queue = links.queue_of(peer)
            if queue is None or not queue.put_message(entry):
                self._on_dropped(peer, Rpc((message,)), Lane.MESSAGE)
                dropped += (peer,)
            elif queue.is_pressed:
                links.pressed[queue] = None
        return dropped

    def _put_messages(self, peers: tuple[PeerId, ...], messages: tuple[RpcMessage, ...]) -> None:
        links, singly = self._links, peers
        if len(whole_batch_at(messages, 0)) == len(messages):
            entry, singly = UnsentMessage(messages[0], batch_bytes(messages), messages[1:]), ()
            for peer in peers:
                queue = links.queue_of(peer)
                if queue is None or not queue.put_batch(entry):
                    singly += (peer,)
                elif queue.is_pressed:
                    links.pressed[queue] = None
        for message in messages if singly else ():
            self.put_message(singly, message)
