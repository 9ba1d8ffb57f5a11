"""Expired messages take no room, in memory or on disk."""

from random import Random

import pytest
import trio

from dep2p.daemon.backup.verify import _mqtt_sessions
from dep2p.daemon.mqtt.session_file import SessionFile
from dep2p.testing import run_seeded
from tests.daemon.mqtt.world import PERSISTENT, open_sites

BRIEF = b"\x02" + (1).to_bytes(4)


async def publish_brief(client, topic, count, size=10_000):
    for _ in range(count):
        assert await client.publish(topic, bytes(size), 1, properties=BRIEF) == 0


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(4))
def test_lasting_messages_survive_any_number_of_expired_ones_between_them(tmp_path, seed):
    """Two sessions share their payloads, and one does not."""
    rng, path, names = Random(seed), tmp_path / "realm.sqlite", ["truck", "van"][: 1 + seed % 2]

    async def run():
        async with open_sites(backlog_bytes_max=100_000) as (site,):
            await site.crash()
            site.store = SessionFile(tmp_path, pytest.fail, path)
            await site.start()
            for name in names:
                await (await site.subscriber("a", name, **PERSISTENT)).drop()
            free_bytes, lasting = site.server.site.broker.space.free_bytes, []
            for step in range(12):
                office = await site.connect()
                if rng.random() < 0.6:
                    lasting.append(b"%d" % step)
                    await office.publish("a", lasting[-1], rng.choice([1, 2]))
                await publish_brief(office, "a", 12)
                if rng.random() < 0.4:
                    await site.restart()
                await trio.sleep(rng.choice([1.5, 8]))
            await trio.sleep(10)
            await site.crash()
            assert _mqtt_sessions(path)[1].endswith(f", {len(lasting) * len(names)} messages")
            await site.start()
            for name in names:
                assert await (await site.connect(name, **PERSISTENT)).payloads() == lasting
            assert site.server.site.broker.space.free_bytes == free_bytes

    run_seeded(run, seed=seed)


async def test_expired_jobs_make_room_and_one_that_was_sent_is_not_sent_again(autojump_clock):
    async with open_sites(backlog_bytes_max=100_000) as (site,):
        one_at_a_time = {"clean": False, "properties": PERSISTENT["properties"] + b"\x21\0\1"}
        await site.subscriber("$share/g/jobs", "worker", **one_at_a_time)
        office = await site.connect()
        await publish_brief(office, "jobs", 15)
        await trio.sleep(10)
        await office.publish("jobs", b"new", 1)
        assert await (await site.connect("worker", **PERSISTENT)).payloads() == [b"new"]
