"""A killed site whose seats have serial numbers, one of them lent, and an app's outbox that names a killed relay.

The gateway had two subscriptions to each of `news` and `alerts`, and the first of each pair had read nothing. After a
restart, a second process took over both seats of `alerts`. Two rows of the outbox wait for the queue `late`.
"""

import base64
import contextlib
import http.client
import json
import socket
import sqlite3

from tests.compatibility.data_directories.daemons import until

GATEWAY_PID, LATER_PID = 4_242, 4_444
NEWS = [b"news %d" % number for number in range(5)]
ALERTS = [b"alert %d" % number for number in range(5)]


def check(scene):
    scene.set_clock("site", 20)  # a seat waits a minute for its own process
    site = scene.start("site")
    check_seats(scene, site)
    check_outbox(scene, site)


def subscribe(scene, topic, pid, serial):
    """Subscribe as the client of 0.13.0 does in that process. Returns the lines of the feed."""
    connection = http.client.HTTPConnection("dep2p")
    connection.sock = scene.enter_context(socket.socket(socket.AF_UNIX))
    connection.sock.settimeout(60)
    connection.sock.connect(str(scene.root / "site" / "control.sock"))
    headers = {"user-agent": f"dep2p-client (gateway.py, pid {pid})", "dep2p-process": f"{pid:x} 1a2b 3c4d"}
    connection.request("GET", f"/v1/topics/{topic}/messages?realm=team&keep_seat=1&serial={serial}", None, headers)
    return scene.enter_context(connection.getresponse())


def backlog(lines):
    """The bodies before the body "new"."""
    bodies = []
    while b"new" not in bodies:
        line = json.loads(lines.readline())
        assert "lagged" not in line
        if "data" in line:
            bodies.append(base64.b64decode(line["data"]))
    return bodies[:-1]


def check_seats(scene, site):
    later = subscribe(scene, "alerts", LATER_PID, 1)
    news = {serial: subscribe(scene, "news", GATEWAY_PID, serial) for serial in (2, 1)}
    alerts = {serial: subscribe(scene, "alerts", GATEWAY_PID, serial) for serial in (4, 3)}
    for topic in ("news", "alerts"):
        site.client.publish_reliably(topic, b"new")
    assert backlog(news[2]) == [], "the subscription that had read all"
    assert backlog(news[1]) == NEWS, "the subscription that had read nothing"
    assert backlog(later) == [], "a process after the heir of the lent seats"
    assert backlog(alerts[3]) == ALERTS, "the owner of a lent seat"


def check_outbox(scene, site):
    def rows():
        with contextlib.closing(sqlite3.connect(scene.root / "app.db")) as db:
            return db.execute("select queue, error from dep2p_outbox").fetchall()

    def jobs(queue):
        with site.client.queues.browse(queue) as found:
            return [each.body for each in found]

    for queue in ("never", "late"):
        site.client.queues.create(queue)
    with site.client.queues.relay(str(scene.root / "app.db")):
        until(lambda: rows() == [("never", "given up")], "only the row that was given up is left")
    assert jobs("mail") == [b"sent", b"unsent"]
    assert jobs("late") == [b"first", b"second", b"third"]
