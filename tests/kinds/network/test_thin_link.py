"""Photos that a laptop took offline reach the office over 400 kbit/s, once, on real daemons."""

import base64
import json
import os

import pytest

from bench.network.daemons import daemons_on, wait_for
from bench.network.internet import LISTEN, Internet

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(1_500)]
PHOTOS, PHOTO_BYTES, BYTES_PER_S = 20, 2_000_000, 50_000


def link_bytes(host):
    """Return the bytes of all frames that a machine has sent and received, with their headers."""
    counts = json.loads(host.run("ip", "-json", "-stats", "link", "show", "eth0").stdout)[0]["stats64"]
    return counts["rx"]["bytes"] + counts["tx"]["bytes"]


def info(daemon):
    return json.loads(daemon.run("queue", "info", "photos", "--realm", "team", "--json").stdout)


@pytest.mark.parametrize("path", ["tcp", "quic", "relay"])
def test_twenty_photos_cross_a_thin_link_once(lab, tmp_path, path):
    internet, kind = Internet(lab, rtt_s=0.05), "symmetric" if path == "relay" else "none"
    sites = [internet.site("relay")] * (path == "relay") + [internet.site(name, kind) for name in ("office", "laptop")]
    with daemons_on(tmp_path, *[each.host for each in sites]) as daemons:
        office, laptop = daemons[-2:]
        for daemon in daemons:
            (daemon.data_dir / "config.toml").write_text(
                '[node]\nmdns = false\nport_mapping = "off"\n[limits]\nmessage_bytes_max = 4_000_000\n'
                "realm_witnesses_min = 1\n"
            )
            daemon.start(listen=[LISTEN["quic" if path == "quic" else "tcp"]])
            daemon.wait_started()
        daemons[0].run("realm", "new", "team")
        for daemon in daemons[1:]:
            daemon.run("realm", "join", "-", stdin=daemons[0].run("realm", "invite", "team").stdout)
        for daemon in office, laptop:
            daemon.run("queue", "create", "photos", "--realm", "team", "--capture", "photos")
        wait_for(
            "the meeting of the copies", lambda: any(each["aligned_age_s"] for each in info(laptop).get("copies", ()))
        )
        reader = office.background("subscribe", "photos", "--durable", "office", "-n", str(PHOTOS), "--json")

        weather = sites[-1].uplink.weather
        weather.is_cut = True
        photos = [os.urandom(PHOTO_BYTES) for _ in range(PHOTOS)]
        files = []
        for number, photo in enumerate(photos):
            (tmp_path / f"{number}.jpg").write_bytes(photo)
            files += ["--file", str(tmp_path / f"{number}.jpg")]
        laptop.run("publish", "photos", "--reliable", "--copies", "1", *files)
        assert info(laptop)["unconfirmed"] == PHOTOS
        wait_for("the loss of the link", lambda: not json.loads(laptop.run("peer", "ls", "--json").stdout)["peers"])

        before = link_bytes(laptop.host)
        weather.bytes_per_s, weather.queue_s, weather.is_cut = BYTES_PER_S, 1.0, False
        assert reader.wait(1_300) == 0, office.log()
        wait_for("the confirmation", lambda: not info(laptop).get("unconfirmed"))
        times = (link_bytes(laptop.host) - before) / (PHOTOS * PHOTO_BYTES)
        print(f"{path}: {times:.3f} bytes on the link for each byte")
        printed = (office.data_dir / "lab.log").read_bytes()
        assert [printed.count(base64.b64encode(each)) for each in photos] == [1] * PHOTOS
        assert ("p2p-circuit" in laptop.run("peer", "ls", "--json").stdout) == (path == "relay")
        assert times <= 1.2
