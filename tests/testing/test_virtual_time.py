import random
import re
from pathlib import Path

import pytest
import trio

import dep2p
from dep2p.base.seams import entropy, threads, time
from dep2p.client import Client
from dep2p.testing import MemoryNetwork, MemoryRealm, open_nodes, run_seeded


async def arrivals():
    async with open_nodes(4) as (reader, *senders), reader.subscribe("news") as messages:
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for number, sender in enumerate(senders * 3):
                nursery.start_soon(sender.publish, "news", b"%d" % number)
        return [(await anext(messages)).body for _ in range(9)], reader.peer_id, trio.current_time()


def test_the_seed_decides_the_order_and_the_keys():
    first, again, other = (run_seeded(arrivals, seed=seed) for seed in (1, 1, 2))
    assert first == again
    assert first[0] != other[0] and first[1] != other[1]


def test_tasks_are_cancelled_in_the_order_of_their_creation():
    aborted = []

    async def wait(number):
        await trio.lowlevel.wait_task_rescheduled(lambda _: aborted.append(number) or trio.lowlevel.Abort.SUCCEEDED)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = 1
            for number in range(50):
                nursery.start_soon(wait, number)

    run_seeded(main)
    assert aborted == list(range(50))


def test_a_retained_value_on_disk_expires_in_virtual_time(tmp_path):
    async def counts(folder):
        async with MemoryRealm().client(data_dir=folder) as client:
            await client.publish("door", b"ajar", retain=True, expiry_s=100)
            await trio.sleep(90)
            before = await client.retained("door")
            await trio.sleep(20)
            return len(before), len(await client.retained("door"))

    assert run_seeded(counts, tmp_path / "node") == (1, 0)


def test_the_system_has_its_seams_back_after_a_run_that_fails():
    async def nested():
        run_seeded(trio.sleep, 1)

    rng, monotonic = entropy.rng(), time.monotonic
    with pytest.raises(RuntimeError, match="already in progress"):
        run_seeded(nested)
    assert (entropy.rng(), threads.inline, time.monotonic) == (rng, None, monotonic)


@pytest.mark.real
def test_outside_a_seeded_run_randomness_comes_from_the_system():
    assert type(entropy.rng()) is random.SystemRandom


def test_no_shell_goes_around_a_seam_or_replaces_one():
    """The import contracts see only whole modules, and `os` and `trio` have other uses."""
    root = Path(dep2p.__file__).parent
    forbidden = re.compile(r"\b(trio\.to_thread\.run_sync|os\.urandom|(entropy|threads|time)\.replace)\(")
    found = {path.relative_to(root).as_posix() for path in root.rglob("*.py") if forbidden.search(path.read_text())}
    assert found == {"base/seams/threads.py", "testing/virtual_time.py"}


@pytest.mark.long_except("1-True")
@pytest.mark.parametrize("is_leaf", [True, False])
@pytest.mark.parametrize("pause_s", [1, 7_200])
def test_a_client_that_has_stopped_is_an_absent_reader_as_on_a_real_network(tmp_path, is_leaf, pause_s):
    async def main():
        network, realm, found = MemoryNetwork(latency_s=0.05), dep2p.Realm.generate("farm"), []
        identities = {name: dep2p.Identity.generate() for name in ("hub", "device", "reader")}

        def member(name, **options):
            own = identities[name]
            return Client.embedded(realm, host=network.host(own), identity=own, data_dir=tmp_path / name, **options)

        async def note(message):
            found.append(message.body)

        async def wake_and_read():
            async with member("reader", leaf=is_leaf, bootstrap=addrs) as reader:
                reader.on_message("field.>")(note)
                await trio.sleep(30)

        async with member("hub") as hub:
            addrs = await hub.listen_addrs()
            await wake_and_read()
            await trio.sleep(pause_s)
            async with member("device", leaf=True, bootstrap=addrs) as device:
                await device.publish_reliably("field.temp", b"21", ttl_s=86_400)
            await wake_and_read()
        return found

    assert run_seeded(main, seed=1) == [b"21"]
