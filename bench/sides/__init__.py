"""The sides of a comparison: the dep2p node, the stock py-libp2p host and raw TCP, behind one interface."""

import sys
from types import SimpleNamespace
from typing import Any

# Stock py-libp2p imports these, which need a compiler or build on no supported Python. No side uses secp256k1, ECDSA or
# UPnP. The names are None, because a stand-in that could be called would accept every signature.
_STAND_INS: dict[str, Any] = {
    "coincurve": SimpleNamespace(PublicKey=None, PrivateKey=None),
    "fastecdsa": SimpleNamespace(curve=None, keys=None, point=None),
    "fastecdsa.encoding": SimpleNamespace(util=SimpleNamespace(int_bytelen=None)),
    "fastecdsa.encoding.sec1": SimpleNamespace(SEC1Encoder=None),
    "miniupnpc": SimpleNamespace(),
}
sys.modules.update(_STAND_INS)
