"""Two quiet daemons, ann and web-1, which share the realms ``zoo`` and ``farm``.

ann is the admin of both, and web-1 is a reader in ``farm``. The member ``gone`` of ``zoo`` has no daemon.
ann has an MQTT listener for ``zoo``.
"""

import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench.harness.servers import free_port
from dep2p import Realm, sync
from dep2p.identity import Identity
from tests.daemon.dashboard.scene import WAIT_S, until
from tests.daemon.processes import DaemonProcess


class Pair:
    def __init__(self, root, stack):
        self._root, self._stack = root, stack
        self._ports = {name: free_port() for name in ("ann", "web-1")}
        self.mqtt_port = free_port()
        self.ann, self.web = self._start("ann"), self._start("web-1")
        self.ann_id, self.web_id = (
            each.wait_ready(3 * WAIT_S).get("/v1/status")["peer_id"] for each in (self.ann, self.web)
        )
        self.gone_id = Identity.generate().peer_id
        for realm, role in (("zoo", "member"), ("farm", "reader")):
            self._found(Realm.governed(realm, admin=self.ann_id, authority=Identity.generate()), role)
        self._admit("zoo", self.gone_id, "gone", "member")

    def _start(self, name):
        settings = ("--set", "node.port_mapping=off", "--set", f"dashboard.listen=127.0.0.1:{self._ports[name]}")
        if name == "ann":
            settings += ("--set", f"mqtt.listen=127.0.0.1:{self.mqtt_port}", "--set", "mqtt.realm=zoo")
        return self._stack.enter_context(closing(DaemonProcess(self._root / name, *settings)))

    def _admit(self, realm, peer, name, role):
        assert "code" not in self.ann.post(
            f"/v1/realms/{realm}/certificates", {"peer": peer, "name": name, "role": role}
        )

    def _found(self, realm, role):
        with sync.Client.open(self.ann.socket) as ann, sync.Client.open(self.web.socket) as web:
            ann.join_realm(realm)
            self._admit(realm.name, self.web_id, "web-1", role)
            web.join_realm(realm, self.ann.get("/v1/status")["listen"])
        self._until_they_meet(realm.name)

    def _until_they_meet(self, realm):
        for daemon in (self.ann, self.web):
            path = f"/v1/monitor?table=members&realm={realm}&filter=direct+up"
            until(lambda daemon=daemon, path=path: daemon.get(path)["table"]["matching"], f"they meet in {realm}")

    def start_web_again(self):
        self.web = self._start("web-1").wait_ready(3 * WAIT_S)
        self.web.post("/v1/peers", {"addr": self.ann.get("/v1/status")["listen"][0]})
        self._until_they_meet("zoo")

    def start_ann_again(self):
        self.ann = self._start("ann").wait_ready(3 * WAIT_S)


@contextmanager
def quiet_pair():
    with ExitStack() as stack:
        yield Pair(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-"))), stack)
