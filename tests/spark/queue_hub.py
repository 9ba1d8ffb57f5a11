"""A real daemon whose queues the connector reads."""

import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.harness.servers import free_port
from dep2p import Realm
from dep2p.spark.batches import record_batches, task_batches
from dep2p.spark.options import BatchReadOptions, StreamReadOptions, parse_options
from dep2p.spark.planning import batch_tasks
from dep2p.spark.stream import QueueStream
from dep2p.sync import Client
from tests.daemon.processes import DaemonProcess


class Hub:
    def __init__(self, stack, realm=None):
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-"))) / "hub"
        self.way = {"dataDir": str(self.folder), "realm": "team"}
        self.tcp = f"127.0.0.1:{free_port()}"
        self.tls = f"127.0.0.1:{free_port()}"
        self.mqtt_port = free_port()
        self.start()
        self.realm = realm or Realm.generate("team")
        self.client.join_realm(self.realm)

    def start(self):
        ports = (
            f"--set=control.tcp={self.tcp}",
            f"--set=control.tls={self.tls}",
            f"--set=mqtt.listen=127.0.0.1:{self.mqtt_port}",
        )
        self.daemon = DaemonProcess(self.folder, "--set=sealed.topics=secret.>", *ports)
        self.stack.callback(self.daemon.close)
        self.daemon.wait_ready()
        self.client = self.stack.enter_context(Client(data_dir=self.folder))
        self.queues = self.client.queues.of("team")

    def restart(self, meanwhile=lambda: None):
        self.daemon.close()
        meanwhile()
        self.start()

    def over_tcp(self, token):
        return {"tcp": self.tcp, "token": token, "realm": "team"}

    def options(self, kind, queue, **more):
        return parse_options(
            kind, {**(self.over_tcp(more["token"]) if "token" in more else self.way), "queue": queue, **more}
        )

    def stream(self, queue, **more):
        stream = QueueStream(self.options(StreamReadOptions, queue, **more))
        self.stack.callback(stream.close)
        return stream

    def read(self, queue, **more):
        options = self.options(BatchReadOptions, queue, **more)
        return rows_of(options, batch_tasks(options), task_batches)

    def put(self, queue, numbers, **options):
        self.queues.publish_many(queue, [b"%d" % each for each in numbers], **options)

    def until_kept(self, queue, count):
        while self.queues.info(queue).kept != count:
            time.sleep(0.05)


@pytest.fixture(scope="module")
def hub():
    with ExitStack() as stack:
        yield Hub(stack)


def rows_of(options, slices, read=record_batches):
    return [row for each in slices for batch in read(options, each) for row in batch.to_pylist()]
