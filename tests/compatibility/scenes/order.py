"""Two hubs and an app were killed.

The second hub keeps only its last ten orders, so it has removed one that is a dead letter of a channel at the first.
Its FIFO channel has gone on without five orders that only the first hub has. It also holds a part of the app's file.
"""

import contextlib

from dep2p import Dep2pError
from tests.compatibility.data_directories.daemons import until
from tests.compatibility.scenes.scene import filled

AT_BOTH, AT_FIRST, AT_SECOND, NEW, DEAD = range(20), range(20, 25), range(25, 28), 999, 0
FILE, CONTENT = "Screenshot at 9.41\u202fAM.png", bytes(range(256)) * 49_152
LACKS, WENT_ON = "has dead letters that this copy does not have", "has gone on without earlier messages"
ONE_WITNESS = "--set=limits.realm_witnesses_min=1"


def check(scene):
    second = scene.start("second", ONE_WITNESS)
    assert history(second) == scene.expected["history"]
    for text in (LACKS, WENT_ON):
        until(lambda text=text: warns(second, text), f"`check` still says that a channel {text}", 120)
    app = scene.start("app", ONE_WITNESS)
    app.client.connect(second.address)
    check_part_file(scene, app, second)
    first = scene.start("first", ONE_WITNESS)
    for member in (app, second):
        member.client.connect(first.address)
    check_channels(app, first, second)


def history(hub):
    with hub.client.queues.of("team").browse("events") as found:
        return [int(each.body) for each in found]


def warns(hub, text):
    return any(text in each.text for each in hub.client.admin.monitor().attention)


def check_part_file(scene, app, second):
    inbox = scene.root / "inbox"
    (scene.root / FILE).write_bytes(CONTENT)
    with second.client.receive_files(inbox):
        assert app.client.send_file(second.peer, scene.root / FILE).started_at_bytes == scene.expected["part_bytes"]
    assert {each.name: each.read_bytes() == CONTENT for each in inbox.iterdir()} == {FILE: True}


def check_channels(app, first, second):
    booked, billed, hosts = [], [], []

    def is_billing_found():
        with contextlib.suppress(Dep2pError):
            hosts.append(app.client.queues.find("events", channel="billing"))
        return hosts

    until(is_billing_found, "the app finds the first hub's channel", 120)
    at_first, at_second = first.client.queues.of("team"), second.client.queues.of("team")
    with (
        at_second.consumer("events", "ledger", lambda order: booked.append(int(order.body)), mode="fifo"),
        hosts[0].consumer("events", "billing", lambda order: billed.append(int(order.body))),
    ):
        until(lambda: AT_FIRST[-1] in booked and AT_SECOND[-1] in billed, "the hubs fetch from each other", 120)
        app.client.publish_reliably("shop.placed", b"%d" % NEW, wait_for=2).wait()
        assert filled(booked, len(AT_FIRST) + 1) == [*AT_FIRST, NEW], "the late orders, and no finished one"
        assert sorted(filled(billed, len(AT_FIRST) + len(AT_SECOND) + 1)) == [*AT_FIRST, *AT_SECOND, NEW]
    assert [each.counts.get("out_of_order") for each in at_second.info("events").channels] == [len(AT_FIRST)]
    assert [int(each.body) for each in at_first.dead_letters("events", "billing")] == [DEAD]
    assert sorted(history(first)) == [*AT_BOTH, *AT_FIRST, *AT_SECOND, NEW]
    until(lambda: not warns(second, WENT_ON), "the warning about earlier messages ends", 120)
