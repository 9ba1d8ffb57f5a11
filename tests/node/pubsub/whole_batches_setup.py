"""What `test_whole_batches.py` shares with other tests."""

from dep2p import GossipParams, Node
from dep2p.gossipsub.codecs.realm import RealmCodec, derive_pubsub_key
from dep2p.gossipsub.codecs.realm_batch import encode_batch
from dep2p.identity import Identity
from dep2p.protocols.wire.frame import FrameType, encode_frame
from dep2p.types import peer_id_bytes

AUTHOR = Identity(bytes(range(32)))


def frames(node: Node, numbers: range, *, forged: str = "", author: Identity = AUTHOR) -> bytes:
    """Messages of an author that is no neighbour, in batches of 64; a lone one in its single form."""
    key = bytes(32) if forged == "mac" else derive_pubsub_key(node.realm().psk, node.realm().realm_id)
    sign = node.identity.sign if forged == "signature" else author.sign
    codec = RealmCodec(peer_id_bytes(author.peer_id), sign, key, GossipParams(), sign_batch_max=64)
    made = [codec.compose("chat", b"%d" % number + forged.encode(), (2**61 + number).to_bytes(8)) for number in numbers]
    codec.sign_waiting()
    if len(made) == 1:
        return encode_frame(FrameType.GOSSIP, codec.encode_message(made[0]))
    payloads = [b"".join(encode_batch(made[at : at + 64])) for at in range(0, len(made), 64)]
    return b"".join(encode_frame(FrameType.GOSSIP, payload) for payload in payloads)
