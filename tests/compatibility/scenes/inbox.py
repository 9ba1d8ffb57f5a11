"""A receiver was killed with two of three files unread, and its hub stopped with a polled queue and a deserted one.

The hub's configuration lay outside its directory. A copy of that hub was restored and never started. Another node last
ran with its clock ten days behind, so its schedule remembers its former progress.
"""

import os
from itertools import islice

import pytest

from tests.compatibility.data_directories.daemons import Daemon, Refused, until

UNREAD = [("grüße.txt", b"second"), ("empty.bin", b"")]
HUB_ADDRESS = "/ip4/127.0.0.1/tcp/24871"
"""Where the copy looks for its original."""


def check(scene):
    for name in ("hub", "copy", "clock"):
        scene.set_clock(name, 30)  # a poller counts as gone after 20 minutes
    assert "outside.toml" in Daemon(scene.root, "hub").run("verify").stderr
    hub = scene.start("hub", f"--listen={HUB_ADDRESS}")
    check_files(scene, hub)
    check_attendance(hub)
    check_schedule(scene)

    with pytest.raises(Refused, match="D3010"):
        scene.start("copy")
    hub.kill()
    copy = scene.start("copy")
    assert copy.peer == hub.peer
    assert sorted(each.name for each in copy.client.realms()) == ["company", "team"]


def check_files(scene, hub):
    inbox = scene.root / "inbox"
    for name, mtime_ns in scene.expected["mtimes_ns"].items():  # the archive has rounded them
        os.utime(inbox / name, ns=(mtime_ns, mtime_ns))
    with hub.client.receive_files(inbox, realm="team") as files:
        unread = list(islice(files, len(UNREAD)))
    assert [(each.path.name, each.path.read_bytes()) for each in unread] == UNREAD
    assert {each.peer for each in unread} == {scene.expected["sender"]}


def check_attendance(hub):
    for name in ("polled", "deserted"):
        hub.client.queues.info(name)
    rows = hub.call("GET", "/v1/monitor?table=queues")["table"]["rows"]
    assert [each["name"] for each in rows if each["state"] == "no consumer"] == ["deserted"]


def check_schedule(scene):
    clock, next_s = scene.start("clock"), scene.expected["next_s"]
    until(lambda: clock.client.queues.schedules("reports")[0].next_s >= next_s, "the schedule resumes")
    (daily,) = clock.client.queues.schedules("reports")
    assert (daily.next_s, daily.runs, daily.missed) == (next_s, 0, 0)
    clock.kill()
