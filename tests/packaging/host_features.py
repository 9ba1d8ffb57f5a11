"""Run by test_installed_wheel.py: uses py-libp2p as a node can, and prints where it is and which libraries it needs."""

import ast
import json
import sys
from importlib import import_module
from importlib.metadata import packages_distributions
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from dep2p.base.public_keys import ECDSA, RSA, SECP256K1, encode_public_key, parse_public_key
from dep2p.host.libp2p_import import import_libp2p

ROOT = Path(__file__).resolve().parents[2]
DER = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


class CurveKey:
    """A private key of another implementation."""

    def __init__(self, kind, curve, *form):
        self._private = ec.generate_private_key(curve)
        self._encoded = encode_public_key(kind, self._private.public_key().public_bytes(*form))

    def sign(self, data):
        return self._private.sign(data, ec.ECDSA(SHA256()))

    def get_public_key(self):
        from dep2p.host.peer_key import PeerKey

        return PeerKey(parse_public_key(self._encoded))


class RsaKey(CurveKey):
    def __init__(self):
        self._private = rsa.generate_private_key(65537, 2048)
        self._encoded = encode_public_key(RSA, self._private.public_key().public_bytes(*DER))

    def sign(self, data):
        return self._private.sign(data, padding.PKCS1v15(), SHA256())


def load_every_feature():
    from dep2p.host.discovery.sources import discovery_sources

    discovery_sources(dht=True)
    for path in sorted(ROOT.glob("dep2p/host/**/[!_]*.py")):
        import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))


def shake_hands(*keys):
    from libp2p.crypto import x25519
    from libp2p.crypto.keys import KeyPair

    from dep2p.host.noise.handshake import NoiseHandshake

    dialer, listener = (
        NoiseHandshake(KeyPair(key, key.get_public_key()), x25519.create_new_key_pair().private_key, is_initiator=not n)
        for n, key in enumerate(keys)
    )
    listener.receive(dialer.receive(listener.receive(dialer.start())))
    assert [side.result.remote_public_key for side in (listener, dialer)] == [key.get_public_key() for key in keys]


def read_as_the_dht_does(key):
    from libp2p.peer.envelope import consume_envelope, seal_record
    from libp2p.peer.id import ID
    from libp2p.peer.peer_record import PeerRecord

    peer = ID.from_pubkey(key.get_public_key())
    sealed = seal_record(PeerRecord(peer, [], 1), key).marshal_envelope()
    assert consume_envelope(sealed, "libp2p-peer-record")[1].peer_id == peer
    if not isinstance(key, RsaKey):  # which is too long to be part of its id
        assert peer.extract_public_key().verify(b"text", key.sign(b"text"))
        assert not peer.extract_public_key().verify(b"other", key.sign(b"text"))


def libraries_of_the_loaded_modules():
    """Return the distributions that they import, also in functions. A missing one appears as its module's name."""
    names = set()
    for name, module in list(sys.modules.items()):
        has_run = "__getattr__" not in vars(module) if name.partition(".")[0] == "libp2p" else False
        if has_run and module.__file__:
            for node in ast.walk(ast.parse(Path(module.__file__).read_bytes())):
                if isinstance(node, ast.Import):
                    names |= {each.name.partition(".")[0] for each in node.names}
                elif isinstance(node, ast.ImportFrom) and not node.level:
                    names.add(node.module.partition(".")[0])
    names -= {"libp2p", "exceptiongroup", *sys.stdlib_module_names}  # the second only before Python 3.11
    providers = packages_distributions()
    return sorted({each for name in names for each in providers.get(name, [name])})


if __name__ == "__main__":
    import_libp2p()
    load_every_feature()
    import_module("libp2p.host.ping")  # the DHT's routing table imports it when a bucket is full
    secp256k1, rsa_key = CurveKey(SECP256K1, ec.SECP256K1(), Encoding.X962, PublicFormat.CompressedPoint), RsaKey()
    shake_hands(secp256k1, CurveKey(ECDSA, ec.SECP256R1(), *DER))
    shake_hands(secp256k1, rsa_key)
    read_as_the_dht_does(secp256k1)
    read_as_the_dht_does(rsa_key)
    print(json.dumps({"folder": sys.modules["libp2p"].__path__[0], "libraries": libraries_of_the_loaded_modules()}))
