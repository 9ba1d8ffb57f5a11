"""Two hubs and an app were killed, and the first hub never returns.

The second has the shadows of the first one's channels, a channel of its own, and the positions of a concurrent handler,
a loop with holds and a crashing reader. The app has the seats of programs with and without `keep_seat`.
"""

import contextlib
import subprocess
import sys

from dep2p import Dep2pError
from tests.compatibility.data_directories.daemons import until

ORDERS, ALERTS, NEW = list(range(60)), list(range(100, 110)), 999
UNFINISHED = {"billing": [7, 30, *range(50, 60)], "paused": [0, 59], "shipping": [3, 4, 41]}
STUCK_AT = {"concurrent": 20, "holding": 35, "crashing": 0}
SEATS = {"service": (True, ALERTS[2:]), "script": (False, []), "quick": (None, [])}
PROGRAM = """
from dep2p.sync import Client
with Client(data_dir="app") as client, client.subscribe("alerts", keep_seat={keep_seat}) as messages:
    print("subscribed", flush=True)
    for each in messages:
        print(int(each.body), flush=True)
"""


def check(scene):
    second, app = [scene.start(name, "--set=limits.realm_witnesses_min=1") for name in ("second", "app")]
    queues = second.client.queues.of("team")
    with queues.browse("events") as found:
        assert [int(each.body) for each in found] == ORDERS
    assert queues.info("events").options.retention_s >= 1e11, "a retention without a limit"
    check_seats(scene, app)
    app.client.connect(second.address)
    app.command("realm", "remove", scene.expected["first"])
    app.client.publish_reliably("shop.placed", b"%d" % NEW)
    check_channels(app, queues)
    check_positions(app)


def up_to_the_new_one(numbers):
    found = []
    while NEW not in found:
        found.append(next(numbers))
    return found


def check_seats(scene, app):
    outputs = {}
    for name, (keep_seat, _) in SEATS.items():
        script = f"{name}_program.py"  # a seat belongs to the name of its script
        (scene.root / script).write_text(PROGRAM.format(keep_seat=keep_seat))
        program = subprocess.Popen([sys.executable, script], cwd=scene.root, stdout=subprocess.PIPE, text=True)
        scene.enter_context(program)
        scene.callback(program.kill)
        outputs[name] = program.stdout
        assert program.stdout.readline() == "subscribed\n"
    app.client.publish_reliably("alerts", b"%d" % NEW)
    for name, (_, backlog) in SEATS.items():
        assert up_to_the_new_one(map(int, outputs[name])) == [*backlog, NEW], name


def check_channels(app, queues):
    workers = {}

    def are_all_continued():
        with contextlib.suppress(Dep2pError):
            for channel in UNFINISHED.keys() - workers.keys():
                workers[channel] = app.client.queues.find("events", channel=channel).simple_consumer("events", channel)
            return workers["paused"].receive(1) == []

    until(are_all_continued, "the channels continue at the second hub", 120)
    assert [each.name for each in queues.info("events").channels if each.is_paused] == ["paused"]
    queues.resume("events", "paused")
    for channel, worker in workers.items():
        jobs = []
        while len(jobs) <= len(UNFINISHED[channel]):
            jobs += worker.receive(32, wait_s=1, invisible_s=600)
        assert sorted(int(each.body) for each in [*jobs, *worker.receive(32)]) == [*UNFINISHED[channel], NEW], channel


def check_positions(app):
    for name, stuck_at in STUCK_AT.items():
        with app.client.subscribe("shop.>", durable=name) as messages:
            numbers = up_to_the_new_one(int(each.body) for each in messages)  # a gap has no body, and raises
        assert numbers[0] == stuck_at, name
    assert numbers == [*ORDERS, NEW], "the crashing reader gets all"
