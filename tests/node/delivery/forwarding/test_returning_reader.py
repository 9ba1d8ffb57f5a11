"""A reader returns while its author uploads a photo over a thin link, for the hub to hold."""

import math
import random
from contextlib import AsyncExitStack
from unittest.mock import patch

import pytest
import trio

from dep2p.errors import StoreError
from dep2p.host.interface import CircuitUse
from dep2p.node.delivery.forwarding.holder import ParcelKeeper
from dep2p.node.delivery.forwarding.uploads import ParcelUploads
from dep2p.testing import MemoryNetwork
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, read

PHOTO_BYTES, PHOTO_S = 1_000_000, 10
PHOTOS = [random.Random(each).randbytes(PHOTO_BYTES) for each in range(2)]


class Return:
    """An author and a reader that is cut off. The author's circuits share its thin uplink to the hub."""

    def __init__(self, fleet, author, reader, messages):
        self.fleet, self.network, self.hub = fleet, fleet.network, fleet.hub
        self.author, self.reader, self.messages = author, reader, messages
        self.is_relayed, self.uplink_bytes, self._free_s = True, 0, 0.0
        self.network.post = self._post
        self._admit, author.host._admit = author.host._admit, self._admit_circuit

    def _admit_circuit(self, connection):
        if self.is_relayed and connection.peer == self.reader.peer_id:
            for end in (connection, connection.twin):
                end.circuit, end.remote_addr = CircuitUse(self.hub.peer_id, False), f"{self.hub.host.addr}/p2p-circuit"
        self._admit(connection)

    def _post(self, sender, receiver, deliver, size_bytes=0):
        network = self.network
        is_bulk = size_bytes > 2_000  # a real muxer lets the circuit's handshake pass the upload
        if sender != self.author.peer_id or not (receiver == self.hub.peer_id or (self.is_relayed and is_bulk)):
            return MemoryNetwork.post(network, sender, receiver, deliver, size_bytes)
        network.bytes_per_s, network._free_at_s[sender, receiver] = PHOTO_BYTES / PHOTO_S, self._free_s
        MemoryNetwork.post(network, sender, receiver, deliver, size_bytes)
        network.bytes_per_s, self._free_s = math.inf, network._free_at_s[sender, receiver]
        self.uplink_bytes += size_bytes

    def cut_off_reader(self):
        for each in (self.author, self.hub):
            self.network.partition(self.reader.peer_id, each.peer_id)
            end_connections(each, self.reader)

    async def reconnect_reader(self):
        self.network.heal()
        for each in (self.hub, self.author):
            await self.reader.connect(each.listen_addrs()[0])

    async def publish(self):
        for each in PHOTOS:
            await self.author.publish_reliably("a", each, ttl_s=WEEK_S)

    async def return_during_upload(self):
        await self.publish()
        await trio.sleep(1)
        assert self.uplink_bytes > PHOTO_BYTES / 10
        self.network._hosts[self.reader.peer_id] = self.reader.host
        await self.reconnect_reader()
        await trio.sleep(0.5)
        assert not self.hub.delivery().counters().get("parcels_stored")

    async def read_within(self, limit_s):
        with trio.fail_after(limit_s):
            found = [(await anext(self.messages)).body for _ in PHOTOS]
        assert list(map(PHOTOS.index, found)) == [0, 1]
        assert not await read(self.messages)
        assert not self.author.delivery().outbox()


def end_connections(one, other):
    for connection in one.host.connections(other.peer_id):
        connection.end("the link is down")
        connection.twin.end("the link is down")


def play(tmp_path, story):
    async def run(fleet):
        async with AsyncExitStack() as stack:
            reader = await stack.enter_async_context(fleet.running("reader", realm_witnesses_min=1))
            messages = await stack.enter_async_context(reader.subscribe("a"))
            author = await stack.enter_async_context(fleet.running("author", realm_witnesses_min=1))
            await trio.sleep(10)
            scene = Return(fleet, author, reader, messages)
            scene.cut_off_reader()
            await trio.sleep(60)
            await story(scene)

    in_a_fleet(run)(tmp_path)


def at_a_return(story):
    return lambda tmp_path: play(tmp_path, story)


@pytest.mark.parametrize("is_dialing", [True, False])
def test_a_photo_on_its_way_to_the_readers_relay_crosses_the_uplink_once(tmp_path, is_dialing):
    async def story(scene):
        if not is_dialing:  # each dial then fails at once, and the lane is in its backoff
            scene.network.remove(scene.reader.peer_id)
        await scene.return_during_upload()
        await scene.read_within(3 * PHOTO_S)
        assert scene.uplink_bytes < 2.1 * PHOTO_BYTES

    play(tmp_path, story)


@at_a_return
async def test_nothing_is_uploaded_for_a_reader_that_returns_while_the_upload_stream_opens(scene):
    open_stream = ParcelUploads._open

    async def open_late(uploads, holder):
        await scene.reconnect_reader()
        await trio.sleep(1)
        return await open_stream(uploads, holder)

    with patch.object(ParcelUploads, "_open", autospec=True, side_effect=open_late) as opened:
        await scene.publish()
        await scene.read_within(4 * PHOTO_S)
    assert opened.called
    assert scene.uplink_bytes < 2.1 * PHOTO_BYTES


@at_a_return
async def test_a_reader_on_another_path_does_not_wait_for_the_upload(scene):
    scene.is_relayed = False
    await scene.return_during_upload()
    await scene.read_within(2)


@at_a_return
async def test_a_direct_connection_ends_the_wait_for_the_upload(scene):
    await scene.return_during_upload()
    scene.is_relayed = False
    scene.author.host._connect(scene.reader.host)  # as after a hole punch
    await scene.read_within(1)


@at_a_return
async def test_the_lane_sends_by_itself_when_the_holder_dies_during_the_upload(scene):
    await scene.return_during_upload()
    scene.hub.host.kill()
    scene.is_relayed = False
    end_connections(scene.author, scene.reader)  # the circuit ends with its relay
    await scene.reader.connect(scene.author.listen_addrs()[0])
    await scene.read_within(1)


@pytest.mark.parametrize("is_stuck", [False, True])
def test_the_lane_sends_by_itself_when_the_holder_cannot_store_the_photo(tmp_path, is_stuck):
    async def fail(*_):
        if is_stuck:
            await trio.sleep(10 * PHOTO_S)
        raise StoreError("the disk has failed")

    async def story(scene):
        with patch.object(ParcelKeeper, "_store", fail):
            await scene.return_during_upload()
            await scene.read_within(3 * PHOTO_S + 3 * is_stuck)

    play(tmp_path, story)


@at_a_return
async def test_the_holder_gets_the_photos_of_a_reader_that_leaves_again(scene):
    await scene.return_during_upload()
    scene.cut_off_reader()
    await trio.sleep(4 * PHOTO_S)
    scene.author.host.kill()
    scene.network.heal()
    assert list(map(PHOTOS.index, await read(scene.messages))) == [0, 1]
