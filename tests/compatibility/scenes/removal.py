"""A site that stopped with expired messages in a buffer, and a realm just after its first removal and a block.

The office has a capture and a retained value from before the removal of their author. The desk has blocked the printer
between two of the printer's messages. A table of their traces has surveys of version 9.
"""

import base64
import contextlib
import http.client
import json
import shutil
import socket

import pyarrow.parquet

from tests.compatibility.data_directories.daemons import Refused, meet, until

GATEWAY_PID = 4_242
COMMANDS, ORDERS = ([b"%s %d" % (name, number) for number in range(3)] for name in (b"command", b"order"))
BEFORE, AFTER, END = b"before the block", b"after the block", b"end"
SITE_STOPPED_S = -80
"""When the site stopped, counted from the archive's newest file."""


def check(scene):
    check_buffer(scene)
    check_realm(scene)
    check_table(scene)


def subscribe(scene, name, serial):
    """Subscribe as the client of 0.14.0 does. Returns the lines of the feed."""
    connection = http.client.HTTPConnection("dep2p")
    connection.sock = scene.enter_context(socket.socket(socket.AF_UNIX))
    connection.sock.settimeout(60)
    connection.sock.connect(str(scene.root / name / "control.sock"))
    process = {
        "user-agent": f"dep2p-client (gateway.py, pid {GATEWAY_PID})",
        "dep2p-process": f"{GATEWAY_PID:x} 1a2b 3c4d",
    }
    connection.request("GET", f"/v1/topics/commands/messages?realm=team&keep_seat=1&serial={serial}", None, process)
    return scene.enter_context(connection.getresponse())


def until_end(lines):
    bodies = []
    while END not in bodies:
        line = json.loads(lines.readline())
        assert "lagged" not in line
        if "data" in line:
            bodies.append(base64.b64decode(line["data"]))
    return list(dict.fromkeys(bodies))


def check_buffer(scene):
    shutil.copytree(scene.root / "site", scene.root / "restarted")
    scene.set_clock("restarted", SITE_STOPPED_S + 1)
    site = scene.start("restarted")
    hung, quick = subscribe(scene, "restarted", 1), subscribe(scene, "restarted", 2)
    site.client.publish_reliably("commands", END)
    assert until_end(hung) == [*COMMANDS, END], "a short restart spares the buffer"
    assert until_end(quick) == [END], "the subscription that had read all"


def stored(site, topic, query):
    bodies = []
    with contextlib.suppress(Refused), site.feed("GET", f"/v1/topics/{topic}/messages?realm=team&{query}") as lines:
        while "caught_up" not in (line := json.loads(lines.readline())):
            if "data" in line:
                bodies.append(base64.b64decode(line["data"]))
    return bodies


def history(site):
    return stored(site, "shop.placed", "caught_up=1&since_ms=86400000")


def check_realm(scene):
    office, desk = scene.start("office"), scene.start("desk")
    meet(office, desk)
    removals = desk.call("GET", "/v1/realms/team/ledger")["removals"]
    assert [each["peer"] for each in removals] == [scene.expected["laptop"]]
    [block] = desk.call("GET", "/v1/blocks")["peers"]
    assert block.items() >= scene.expected["blocked"].items()
    assert history(office) == [*ORDERS, BEFORE, AFTER]
    until(lambda: history(desk), "the desk finds the capture")
    assert (found := history(desk)) == [*ORDERS, BEFORE], found
    assert stored(desk, "settings.vat", "retained=1") == [b"19"]


def check_table(scene):
    scene.run("desk", "trace", "analyze", "traces", "--out", "report", "--follow", "--once", "--engine", "local")
    files = (scene.root / "report/silver").glob("**/*.parquet")
    assert sum(pyarrow.parquet.read_metadata(each).num_rows for each in files) == scene.expected["events"]
    report = (scene.root / "report/report.html").read_text()
    assert scene.expected["desk"][-6:] in report, "the member whose trace is only in the table"
