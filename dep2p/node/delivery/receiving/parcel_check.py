"""Verifies a parcel's signature, so that no holder or mesh peer can forge or alter its messages."""

from msgspec import Struct

from dep2p.errors import ProtocolError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.delivery.arrival import message_of_record
from dep2p.node.delivery.base.signatures import SignedRecords
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.delivery.parcels import SIGNATURE_BYTES, Parcel, ParcelAddress, decoded, signed_with
from dep2p.types import PeerId, peer_id_bytes


class CheckedParcel(Struct, eq=False):
    """A decoded parcel whose signature has been verified."""

    parcel: Parcel
    signed: SignedRecords
    messages: list[RpcMessage]

    def address_of(self, reader: PeerId) -> ParcelAddress | None:
        """Return the parcel's entry for a reader, if any. An entry has the reader's whole id or only its last bytes."""
        key = peer_id_bytes(reader)
        return next((each for each in self.parcel.addresses if key.endswith(each.reader)), None)


def check_parcel(pubsub: PubSub, realm_id: str, author: bytes, data: bytes, kind: type[Parcel]) -> CheckedParcel:
    """Decode a parcel, and verify its author's signature. Raises ProtocolError."""
    signature, encoded = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
    parcel = decoded(encoded, kind)
    signed = SignedRecords(author, signed_with(parcel.records, realm_id, encoded), signature)
    messages = [message_of_record(author, each) for each in parcel.records]
    signed.prove(messages[0], 0)
    if pubsub.check_signature(messages[0]) is not None:
        raise ProtocolError("a parcel does not have its author's signature")
    return CheckedParcel(parcel, signed, messages)
