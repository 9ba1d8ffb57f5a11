"""The sides of a comparison: the dep2p node, the stock py-libp2p host and raw TCP, behind one interface."""

import sys
from types import ModuleType

# Stock py-libp2p imports coincurve, which builds on no supported Python. No side uses a key on that curve.
_coincurve = ModuleType("coincurve")
vars(_coincurve).update(PublicKey=None, PrivateKey=None)
sys.modules.setdefault("coincurve", _coincurve)
