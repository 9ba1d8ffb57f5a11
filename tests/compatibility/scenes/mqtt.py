"""An MQTT store, and a backup of it.

It has sessions of a password file's users under a prefix and an ACL file, shared payloads, a backlog on disk, jobs, a
will, retained values, a listed listener, two logins with one client id, and two bridges with backlogs in each
direction. The other broker is a daemon of another realm.
"""

import shutil
import types

from tests.compatibility.data_directories.sites import BODIES
from tests.compatibility.scenes.scene import EXTRAS, MANY, free_port

PAGES = [each.ljust(1_000) for each in MANY]


def farm(scene, name, cloud):
    files = (f"--set=mqtt.password_file={scene.root}/passwords", f"--set=mqtt.acl_file={scene.root}/acl")
    guests = types.SimpleNamespace(port=free_port())
    listener = f'name="guests", address="127.0.0.1:{guests.port}", prefix="guests/", '
    listener += f'password_file="{scene.root}/passwords"'
    bridge = f'name="photos", address="127.0.0.1:{cloud.port}", tls=false, scope="site", '
    bridge += 'topics=[{filter="photos/#"}, {filter="orders/#", direction="in"}]'
    lists = (f"--set=mqtt.listeners=[{{{listener}}}]", f"--set=mqtt.bridges=[{{{bridge}}}]")
    site = scene.start(name, f"--set=mqtt.bridge=127.0.0.1:{cloud.port}", *files, *lists)
    site.guests = guests
    return site


def check(scene):
    scene.run("site", "verify"), scene.run("restored", "restore", "site.tar.gz", "--yes")
    for name in ("restored", "site"):
        shutil.copytree(scene.root / "cloud", scene.root / f"cloud-{name}")
        cloud = scene.start(f"cloud-{name}")
        site = farm(scene, name, cloud)
        assert site.peer == scene.expected["site"], f"{name}: peer id"
        sender = scene.device(site, user="admin")  # subscriptions and rights still hold
        sender.publish("commands/bed-2/fan", [b"denied"]).publish("commands/bed-1/fan", [b"new"], 2).publish(
            "sensors/a", [b"new"]
        ).close()
        assert scene.device(site, "bed-1", "bed-1").take(6) == [*BODIES, b"new"], f"{name}: a user's session"
        exact = scene.device(site, "exact", "admin")
        assert exact.take(6) == [*BODIES, b"new"], f"{name}: shared payloads"
        assert exact.is_resumed == (name == "site"), f"{name}: session present"
        assert exact.extras()[:5] == [(2, EXTRAS)] * 5, f"{name}: properties"
        assert {each.topic for each in exact.messages} == {"commands/bed-1/fan"}, f"{name}: topics"
        assert scene.device(site, "paged", "admin").take(len(PAGES)) == PAGES, f"{name}: backlog on disk"
        assert sorted(scene.device(site, "worker", "admin").take(100), key=int) == MANY[:100], f"{name}: jobs"
        assert scene.device(site, "watcher", "admin").take(1) == [b"offline"], f"{name}: will"
        assert sorted(scene.device(site, user="admin").subscribe("state/#").take(2)) == [b"ajar", b"here"], (
            f"{name}: retained values"
        )
        assert len(site.client.retained("farm.state.>")) == 1, f"{name}: the local value stays local"
        assert scene.device(cloud, "collector").take(6) == [*BODIES, b"new"], f"{name}: bridge, outwards"
        assert scene.device(site, "inbox", "admin").take(5) == BODIES, (
            f"{name}: bridge, inwards under its old client id"
        )
        assert scene.device(site, "bed-1", "admin").take(5) == BODIES, f"{name}: another login with the same id"
        assert scene.device(site.guests, "visitor", "bed-1").take(5) == BODIES, (
            f"{name}: a session of a listed listener"
        )
        assert scene.device(site, "clerk", "admin").take(5) == BODIES, f"{name}: named bridge, inwards"
        assert site.client.outbox.replay(peer="$bridge/photos") == 1, f"{name}: set aside"
        assert scene.device(cloud, "album").take(4) == BODIES[:4], f"{name}: named bridge, outwards"
        site.kill(), cloud.kill()
