"""The program that test_frozen_program.py builds with PyInstaller. It uses what dep2p loads late, or by name."""

import importlib
import queue
import sys

import dep2p.client
from dep2p import Realm
from dep2p.sync import Client

assert sys.frozen
NETWORK = {"listen": ["/ip4/0.0.0.0/udp/0/quic-v1"], "mdns": True, "port_mapping": "off"}

with Client.embedded(data_dir="first", **NETWORK) as first, Client.embedded(data_dir="second", **NETWORK) as second:
    realm = Realm.generate("office")
    first.join_realm(realm)
    second.join_realm(realm, wait_s=120)  # without an address, so only mDNS can find the other
    assert all("/quic-v1" in each.addr for peer in second.peers() for each in peer.connections)

    first.on_request("greet")(lambda request: b"hello")
    first.handlers_ready()
    assert second.request(first.peer_id(), "greet", b"", timeout_s=60) == b"hello"

    first.queues.of().create("jobs")
    done = queue.SimpleQueue()
    with first.queues.of().consumer("jobs", "workers", lambda job: done.put(job.body)):
        second.queues.at(first.peer_id()).publish("jobs", b"print")
        assert done.get(timeout=60) == b"print"

for name in dep2p.__all__:
    getattr(dep2p, name)
try:
    importlib.import_module("dep2p.nothing")
except ModuleNotFoundError as error:
    assert "dep2p-client" not in str(error)
else:
    raise AssertionError
print("it works")
