"""What `test_floods.py` shares with other tests."""

from dep2p import Node
from dep2p.gossipsub.codecs.realm import RealmCodec, derive_pubsub_key
from dep2p.gossipsub.params import GossipParams
from dep2p.host.interface import ByteStream, Connection
from dep2p.node.pubsub.wire_formats import pubsub_protocol
from dep2p.types import peer_id_bytes


async def member_at(member: Node, node: Node) -> tuple[Connection, ByteStream, RealmCodec]:
    """A further stream of pub/sub of a member to the node."""
    realm = node.realm()
    connection = await member.membership().connect(node.peer_id)
    stream = await connection.open_stream(pubsub_protocol(realm.realm_id))
    key = derive_pubsub_key(realm.psk, realm.realm_id)
    return connection, stream, RealmCodec(peer_id_bytes(member.peer_id), member.identity.sign, key, GossipParams())
