"""A hub's lanes of sends, publishes and MQTT messages, with shared bodies, a failed message and stored readers.

The hub also keeps parcels for a leaf, which has accepted more without its hub. The leaf starts last, so only the hub
can bring the parcels.
"""

import sqlite3
from contextlib import closing

from dep2p.storage.delivery_store import _TABLES, _sum_of
from tests.compatibility.data_directories.sites import BODIES
from tests.compatibility.scenes.scene import DAYS_30, EXTRAS, HEADERS, MANY, filled


def check(scene):
    for name in ("hub", "base", "leaf"):
        scene.run(name, "verify")
    hub, orders, readings = scene.start("hub"), [], []
    scene.device(hub).publish("far/new", [b"new"], 2).publish(
        "sensors/many", [b"new"]
    ).close()  # only the store knows the reader
    base = scene.start("base")
    base.client.on_notify("orders")(lambda message: orders.append(message))
    base.client.on_message("sensors.>", since_s=DAYS_30)(lambda message: readings.append(message))
    base.client.handlers_ready()
    base.client.connect(hub.address)
    far = scene.device(base, "far")
    with_headers = [(body, HEADERS) for body in BODIES]
    assert [(each.body, dict(each.headers)) for each in filled(orders, 5)] == with_headers, "sends"
    filled(readings, len(MANY) + 13), filled(far.messages, 11)
    assert [each.body for each in readings if each.topic == "sensors.many"] == [*MANY, b"new"], "a long lane"
    assert [each.payload for each in far.messages if each.topic == "far/new"] == [b"new"], "a stored reader"
    for name, what in (("hub", "lane"), ("leaf", "parcels")):
        own = [each for each in readings if each.topic == f"sensors.{name}"]
        assert [(each.body, dict(each.headers)) for each in own] == with_headers, f"{what} of a program"
        assert {each.sender for each in own} == {scene.expected[name]}, f"author of the {what}"
        assert [each.payload for each in far.messages if each.topic == f"far/{name}"] == BODIES, (
            f"{what} of MQTT clients"
        )
    assert far.extras().count((2, EXTRAS)) == 10, "MQTT properties"
    leaf = scene.start("leaf", "--set=node.leaf=true")
    leaf.client.connect(hub.address)
    scene.device(leaf).publish("far/leaf", [b"newer"], 2).close()
    assert [each.body for each in filled(readings, len(MANY) + 18)[len(MANY) + 13 :]] == BODIES, (
        "accepted without a hub"
    )
    assert far.take(12)[11:] == [b"newer"], "no parcel comes twice"
    for site in (hub, leaf):
        scene.run(site.name, "outbox", "flush", "--timeout", "60")  # fails unless every receipt comes
    assert len(readings) == len(MANY) + 18, "no reading comes twice"
    assert [site.peer == scene.expected[site.name] for site in (hub, base, leaf)] == [True] * 3, "peer ids"
    hub.kill()
    prolong_failed_message(scene.root / "hub" / "delivery.sqlite")
    base.client.connect(scene.start("hub").address)
    scene.run("hub", "outbox", "replay", "--peer", base.peer, "--expired")
    assert [each.body for each in filled(orders, 6)[5:]] == [b"too late"], "the failed message"


def prolong_failed_message(store):
    """A replay gets the stored time to live again. That is 0.2 s, in which a busy machine may not deliver it."""
    with closing(sqlite3.connect(store)) as db, db:
        assert db.execute("select ttl_ms from lost").fetchall() == [(200,)]
        db.create_function("sum_of", -1, _sum_of)
        db.execute("update lost set ttl_ms = ?", (DAYS_30 * 1_000,))
        db.execute(f"update lost set sum = sum_of({_TABLES['lost']})")
