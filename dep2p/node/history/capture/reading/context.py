"""The parts of a node that the readers of history need."""

from collections import Counter
from dataclasses import dataclass

from dep2p.node.history.capture.live_first import LiveFirst
from dep2p.node.history.capture.positions.crash_loops import CrashLoops
from dep2p.node.history.capture.reading.verified import VerifiedMessages
from dep2p.node.history.capture.sources import Sources
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.interface import RealmGate
from dep2p.storage.losses import OnLoss


@dataclass(frozen=True, slots=True)
class ReaderContext:
    """What the readers of one realm share."""

    sources: Sources
    pubsub: PubSub
    gate: RealmGate
    counts: Counter[str]
    on_loss: OnLoss
    pace: LiveFirst
    crash_loops: CrashLoops
    verified: VerifiedMessages
