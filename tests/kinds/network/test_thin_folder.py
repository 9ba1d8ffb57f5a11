"""A folder of small files, and the change of a large one, cross 128 kbit/s with 300 ms of delay, on real daemons."""

import json

import pytest

from bench.network.daemons import daemons_on, wait_for
from bench.network.internet import LISTEN, Internet
from tests.calls.files.folders import content_of, written

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(600)]
FILES, FILE_BYTES, BYTES_PER_S = 300, 2_000, 16_000


@pytest.mark.parametrize("path", ["tcp", "relay"])
def test_a_folder_crosses_a_thin_link(lab, tmp_path, path):
    internet, kind = Internet(lab, rtt_s=0.3), "symmetric" if path == "relay" else "none"
    sites = [internet.site("relay")] * (path == "relay") + [internet.site(name, kind) for name in ("office", "laptop")]
    folder = written(tmp_path / "scans", {f"plate{number // 20}/{number}.png": FILE_BYTES for number in range(FILES)})
    with daemons_on(tmp_path, *[each.host for each in sites]) as daemons:
        office, laptop = daemons[-2:]
        for daemon in daemons:
            (daemon.data_dir / "config.toml").write_text('[node]\nmdns = false\nport_mapping = "off"\n')
            daemon.start(listen=[LISTEN["tcp"]])
        for daemon in daemons:
            daemon.wait_started()
        daemons[0].run("realm", "new", "team")
        for daemon in daemons[1:]:
            daemon.run("realm", "join", "-", stdin=daemons[0].run("realm", "invite", "team").stdout)
        office.background("stream", "receive", str(tmp_path / "inbox"), "--keep-free", "0", "--force")
        send, first = ("stream", "send", office.peer_id), str(folder / "plate0/0.png")
        wait_for("a first file", lambda: laptop.run(*send, first, is_checked=False).returncode == 0)

        weather = sites[-1].uplink.weather
        fast = weather.bytes_per_s
        weather.bytes_per_s, weather.queue_s = BYTES_PER_S, 1.0
        assert laptop.background(*send, str(folder), "--json").wait(400) == 0, laptop.log()
        (totals,) = [json.loads(line) for line in laptop.log().splitlines() if line.startswith('{"folder"')]
        print(f"{path}: {totals['seconds']} s, of which the files' bytes need {FILES * FILE_BYTES / BYTES_PER_S}")
        assert totals["sent_files"] == FILES and content_of(tmp_path / "inbox/scans") == content_of(folder)

        table, weather.bytes_per_s = written(tmp_path, {"table": 5_000_000}) / "table", fast
        laptop.run(*send, str(table))
        weather.bytes_per_s = BYTES_PER_S
        table.write_bytes(b"a new row" + table.read_bytes())
        changed = json.loads(laptop.run(*send, str(table), "--json").stdout)
        print(f"{path}: the change of 5 MB took {changed['seconds']} s")
        assert changed["reused_bytes"] > 4_950_000 and (tmp_path / "inbox/table").read_bytes() == table.read_bytes()
        assert ("p2p-circuit" in laptop.run("peer", "ls", "--json").stdout) == (path == "relay")
