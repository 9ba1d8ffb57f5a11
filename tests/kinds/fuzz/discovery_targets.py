"""Fuzz targets for what discovery reads: TXT records of mDNS, and the answers of rendezvous points."""

from contextlib import suppress

from libp2p.crypto.ed25519 import create_new_key_pair
from multiaddr import Multiaddr

from dep2p.base.encoding.protobuf import encode_field
from dep2p.errors import ProtocolError
from dep2p.host.connections.signed_records import seal_signed_record
from dep2p.host.discovery.rendezvous import read_registration
from dep2p.protocols.discovery.mdns_text import decode_text, encode_text
from dep2p.protocols.discovery.rendezvous import UnsignedRecord, decode_discover_answer, decode_register_answer
from tests.kinds.fuzz.engine import Target

_ADDR = "/ip4/192.0.2.1/tcp/1"
_RECORDS = (
    seal_signed_record(create_new_key_pair(bytes(32)), 1, [_ADDR]),
    UnsignedRecord(b"\x12\x20" + bytes(32), [Multiaddr(_ADDR).to_bytes()]).encode(),
)


def _mdns_text(data):
    assert sum(map(len, decode_text(data))) <= len(data)


def _rendezvous_answer(data):
    with suppress(ProtocolError):
        decode_register_answer(data)
    with suppress(ProtocolError):
        for record in decode_discover_answer(data).records:
            read_registration(record)


DISCOVERY_TARGETS = {
    "mdns-text": Target(
        _mdns_text, [encode_text([_ADDR, "/ip6/2001:db8::1/tcp/1"])], ["protocols/discovery/mdns_text.py"]
    ),
    "rendezvous-answers": Target(
        _rendezvous_answer,
        [
            b"\x08\x01" + encode_field(3, b"\x08\x65" + encode_field(2, b"refused")),
            *(
                b"\x08\x04" + encode_field(6, encode_field(1, encode_field(2, each)) + b"\x12\x01c")
                for each in _RECORDS
            ),
        ],
        ["protocols/discovery/rendezvous.py", "dep2p/host/discovery/rendezvous.py"],
    ),
}
