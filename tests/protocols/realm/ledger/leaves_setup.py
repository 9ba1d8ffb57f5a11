"""What `test_leaves.py` shares with other tests."""

from collections import Counter

from dep2p.protocols.realm.ledger.messages import (
    LEDGER_PAYLOAD_BYTES_MAX,
    decode_ledger,
    encode_ledger,
)
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.wire.frame import FrameDecoder
from tests.protocols.realm.ledger.world import World, peer


class Fleet(World):
    """Every message is encoded, decoded and counted. ``absent`` members, from number 100 on, never run."""

    def __init__(self, *, absent=0, is_governed=True, is_bearer=False):
        self.received_bytes, self.kinds = Counter(), Counter()
        super().__init__(9, is_governed=is_governed)

        def found(signer):
            signer.remove([], "", first=[] if is_governed else [peer(0)])
            self.ticket = signer.invite(InviteTerms(uses=8, is_leaf=True, is_bearer=is_bearer))
            for number in range(100, 100 + absent):
                signer.admit(peer(number), MemberTerms(name=f"n{number}"))

        self.act(0, found)
        self.join(1, 0)
        self.join(2, 0)
        self.calm()

    def deliver(self, link, end):
        waiting = self.wires[link].waiting[end]
        encoded = encode_ledger(waiting[0])
        (waiting[0],) = map(decode_ledger, FrameDecoder(LEDGER_PAYLOAD_BYTES_MAX).feed(encoded))
        self.received_bytes[end] += len(encoded)
        self.kinds[type(waiting[0])] += 1
        super().deliver(link, end)

    def join(self, node, hub, name=None):
        if node > 2:
            self.nodes[node].become_leaf()
        self.perform(node, self.nodes[node].present(self.ticket, self.time(node), name or f"n{node}"))
        return self.meet(node, hub)

    def meet(self, a, b):
        link = self.connect(a, b)
        self.flush()
        return link

    def want(self, node, *subjects):
        self.nodes[node].leaf.want(subjects)
        self.wait(0.0)
        self.flush()

    def remove(self, node, **options):
        self.act(0, lambda signer: signer.remove([peer(node)], "stolen", **options))
        self.flush()

    def has_key(self, node):
        return self.nodes[node].current_key == self.nodes[0].current_key.at(2)
