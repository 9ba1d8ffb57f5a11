"""Signs all messages of a frame with one signature, in pub/sub's batch format, which captures can store and serve."""

from collections.abc import Callable, Sequence
from hashlib import sha256

from dep2p.gossipsub.codecs.realm_batch import BATCH_SIGN_PREFIX, SIGN_PREFIX, signed_fields
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.signing.merkle_batch import HASH_BYTES, all_proofs, make_tree
from dep2p.protocols.delivery.records import TopicRecord


class SignedRecords:
    """A batch of messages under one signature.

    The Merkle tree is built on demand: only captures need it, since the connection proves the author to other readers.
    """

    def __init__(self, author: bytes, records: Sequence[TopicRecord], signature: bytes = b"") -> None:
        self.author = author
        self.records = records
        self.signature: bytes = signature
        self._signed: list[bytes] = []
        self._tree = b""
        self._proofs: list[bytes] = []

    def root(self) -> bytes:
        """Return the hash that the signature covers."""
        if not self._tree:
            author = self.author
            self._signed = [signed_fields(author, one.seqno, one.topic, one.data, one.headers) for one in self.records]
            self._tree = make_tree([sha256(SIGN_PREFIX + each).digest() for each in self._signed])
        return self._tree[-HASH_BYTES:]

    def prove(self, message: RpcMessage, index: int) -> None:
        """Attach the Merkle root and proof, so that the message can be verified and stored without its batch."""
        message.root = self.root()
        self._proofs = self._proofs or all_proofs(self._tree, len(self.records))
        message.signature, message.proof, message.wire = self.signature, self._proofs[index], self._signed[index]
        message.signed_end = len(message.wire)


def sign_records(author: bytes, records: Sequence[TopicRecord], sign: Callable[[bytes], bytes]) -> SignedRecords:
    """Sign a batch of messages that this node has published, with one signature for the whole batch."""
    signed = SignedRecords(author, records)
    signed.signature = sign(BATCH_SIGN_PREFIX + signed.root())
    return signed
