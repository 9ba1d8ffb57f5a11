"""What `test_embedded_client.py` shares with other tests."""

from dep2p import Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork
from tests.outboxes import with_outbox

REALM = Realm.from_psk(b"k" * 32, "team")


def in_memory(realm=REALM, network=None, **options):
    host = (network or MemoryNetwork()).host()
    return Client.embedded(realm, host=host, identity=host.identity, **with_outbox(options))
