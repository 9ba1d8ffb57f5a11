"""A killed site with the seats of a quick and two slow programs, two MQTT sessions of one client id, and a bridge.

Its hub was stopped cleanly, with received jobs and with a second copy of a capture that has its node's bounds.
"""

import json
import subprocess
import sys

from tests.compatibility.data_directories.daemons import until
from tests.compatibility.data_directories.sites import BODIES
from tests.compatibility.scenes.scene import filled, free_port

PROGRAM = """
import json, sys
from pathlib import Path
from dep2p import TopicMessage
from dep2p.sync import Client
has_token = sys.argv[0] == "auditor.py"
where = {"tcp": sys.argv[1], "token": Path("token").read_text()} if has_token else {"data_dir": "site"}
with Client(**where) as client, client.subscribe("orders.>") as messages:
    print("subscribed", flush=True)
    for each in messages:
        is_message = isinstance(each, TopicMessage)
        item = [each.topic, each.sender, each.headers.get("n"), each.body.hex()] if is_message else repr(each)
        print(json.dumps(item), flush=True)
"""
CLOUD_PORT = 18_883
"""A bridge's stored subscriptions hold for one address."""
BRIDGE = (
    f'name="up", address="127.0.0.1:{CLOUD_PORT}", tls=false, version="3.1.1", '
    'topics=[{filter="door", direction="both"}]'
)


def check(scene):
    control = f"127.0.0.1:{free_port()}"
    cloud = scene.start("cloud", port=CLOUD_PORT)
    files = f"--set=mqtt.password_file={scene.root}/passwords", f"--set=mqtt.acl_file={scene.root}/acl"
    site = scene.start("site", *files, f"--set=control.tcp={control}", f"--set=mqtt.bridges=[{{{BRIDGE}}}]")
    check_seats(scene, site, control)  # the hub is down, so only the seats have its messages
    check_mqtt(scene, site, cloud)
    check_queues(scene, site, scene.start("hub"))


def start_program(scene, name, control):
    (scene.root / f"{name}.py").write_text(PROGRAM)
    command = [sys.executable, f"{name}.py", control]
    program = scene.enter_context(subprocess.Popen(command, cwd=scene.root, stdout=subprocess.PIPE, text=True))
    scene.callback(program.kill)
    return program.stdout


def check_seats(scene, site, control):
    backlogs = {"display": [], "archiver": scene.expected["orders"], "auditor": scene.expected["orders"]}
    outputs = {name: start_program(scene, name, control) for name in backlogs}
    assert [each.readline() for each in outputs.values()] == ["subscribed\n"] * 3
    site.client.publish_reliably("orders.near", b"new")
    for name, backlog in backlogs.items():
        for item in (*backlog, ["orders.near", site.peer, None, b"new".hex()]):
            assert json.loads(outputs[name].readline()) == item, name


def check_mqtt(scene, site, cloud):
    scene.device(site, user="admin").publish("locks/lock", [b"new"]).publish("users/other", [b"end"]).close()
    assert scene.device(site, "lock", "other").take(6) == [*BODIES, b"end"], "the later login of a client id"
    assert scene.device(site, "lock", "owner").take(6) == [*BODIES, b"new"], "the owner of a client id"
    until(lambda: b"open" in scene.device(cloud).subscribe("door").take(1), "the bridge's backlog")
    watcher = scene.device(site, user="admin").subscribe("door")
    filled(watcher.messages, 1)
    scene.device(cloud).publish("door", [b"knock"]).close()
    assert watcher.take(2) == [b"open", b"knock"], "the bridge's subscription, without the old value"


def history(member):
    with member.client.queues.of("team").browse("readings") as found:
        return [[each.body.decode(), round(each.published_s, 3)] for each in found]


def check_queues(scene, site, hub):
    assert history(hub) == scene.expected["history"], "the times of the second copy"
    site.client.connect(hub.address)
    queues = hub.client.queues.of("team")
    near = queues.simple_consumer("jobs", "workers")
    far = site.client.queues.at(hub.peer, realm="team").simple_consumer("jobs", "workers")
    visible = []
    while len(visible) < 6:
        visible += near.receive(32, invisible_s=600)
    assert {int(each.body): each.attempts for each in visible} == {6: 2, 7: 2, 8: 2, 9: 1, 10: 1, 11: 1}
    for consumer, handles in zip((near, far), scene.expected["handles"], strict=True):
        assert [each.handle for each in consumer.receive(3, attempt_id="first")] == handles, "a repeated receive"
        consumer.ack(*handles)  # raises unless they are still held
    queues.create_channel("readings", "late", from_start=True)  # its backlog reaches the bound of the node
    hub.client.publish_reliably("sensors.a", b"new").wait()
    assert [len(history(each)) for each in (hub, site)] == [301, 301], "both copies go on, without repeats"
