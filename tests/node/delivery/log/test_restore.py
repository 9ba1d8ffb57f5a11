"""A node that starts from its data directory, or from a backup of it, loses no new message."""

from types import SimpleNamespace

import pytest
import trio

from dep2p import Realm
from dep2p.testing import MemoryNetwork
from tests.node.delivery.log.restore_setup import Machine, accept
from tests.node.pubsub.nodes import until


@pytest.fixture
def pair(tmp_path):
    network, realm = MemoryNetwork(), Realm.generate("team")
    return Machine(network, realm, tmp_path / "ann"), Machine(network, realm, tmp_path / "bob")


async def deliver(node, machine, *bodies):
    for receipt in await accept(node, machine, *bodies):
        await receipt.wait()


async def test_a_restored_sender_delivers_its_new_messages(pair):
    ann, bob = pair
    async with bob.running() as b:
        async with ann.running(b) as a:
            await deliver(a, bob, b"1")
        ann.back_up()
        async with ann.running(b) as a:
            await deliver(a, bob, b"2", b"3")
        ann.restore()
        async with ann.running(b) as a:
            await deliver(a, bob, b"4", b"5", b"6")
    assert bob.got == [b"1", b"2", b"3", b"4", b"5", b"6"]


async def test_a_backup_with_a_waiting_message_repeats_nothing_and_loses_nothing_over_further_restarts(pair):
    ann, bob = pair
    async with ann.running() as a:
        await accept(a, bob, b"1")
        ann.back_up()
        async with bob.running(a):
            await deliver(a, bob, b"2", b"3")
    ann.restore()
    for body in (b"4", b"5"):  # these get the numbers of 2 and 3, while the receiver is away
        async with ann.running() as a:
            await accept(a, bob, body)
    async with bob.running() as b, ann.running(b) as a:
        await deliver(a, bob, b"6")
    assert bob.got == [b"1", b"2", b"3", b"4", b"5", b"6"]


async def test_a_restored_receiver_takes_new_messages(pair):
    ann, bob = pair
    async with ann.running() as a:
        async with bob.running(a):
            await deliver(a, bob, b"1")
        bob.back_up()
        async with bob.running(a):
            await deliver(a, bob, b"2")
        bob.restore()
        async with bob.running(a):
            await deliver(a, bob, b"3")
    assert bob.got == [b"1", b"2", b"3"]


async def test_a_stored_message_without_a_handler_does_not_hold_up_new_ones(pair, monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.receiving.acknowledger._SIGN_OF_LIFE_S", 0.01)
    ann, bob = pair
    async with ann.running() as a:
        await accept(a, bob, b"waits", name="later")
    async with bob.running() as b:
        async with ann.running(b) as a:
            await deliver(a, bob, b"new")
        async with ann.running(b) as a:
            b.on_notify("later")(bob.take)
            await a.delivery().flush()
    assert bob.got == [b"new", b"waits"]


async def test_a_handler_that_outlasts_the_restart_of_its_sender_runs_once(pair, monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.receiving.acknowledger._SIGN_OF_LIFE_S", 0.01)
    ann, bob = pair
    may_return = trio.Event()
    async with bob.running() as b:

        @b.on_notify("slow")
        async def slow(notification):
            bob.got.append(notification.body)
            await may_return.wait()

        async with ann.running(b) as a:
            await accept(a, bob, b"slow", name="slow")
            await until(lambda: bool(bob.got))
        async with ann.running(b) as a:
            (new,) = await accept(a, bob, b"new")
            await until(lambda: a.delivery().outbox()[0].state == "delivered")  # a sign of life has come
            may_return.set()
            await new.wait()
    assert bob.got == [b"slow", b"new"]


async def test_a_message_that_was_accepted_in_1970_does_not_expire_when_the_clock_is_set(pair, monkeypatch):
    ann, bob = pair
    with monkeypatch.context() as unset:
        unset.setattr("dep2p.storage.wall_clock.time", SimpleNamespace(time=lambda: 60.0))
        async with ann.running() as a:
            await accept(a, bob, b"1")
    async with bob.running() as b, ann.running(b) as a:
        await deliver(a, bob, b"2")
    assert bob.got == [b"1", b"2"]
