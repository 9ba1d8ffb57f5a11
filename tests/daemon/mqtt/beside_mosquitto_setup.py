"""What `test_beside_mosquitto.py` shares with other tests."""

import getpass
import shutil
import subprocess
from contextlib import asynccontextmanager

import pytest
import trio

from tests.daemon.mqtt.world import RawClient, connect_packet, packet, string

MOSQUITTO = shutil.which("mosquitto") or shutil.which("/usr/sbin/mosquitto")
WITH_MOSQUITTO = [pytest.mark.real, pytest.mark.needs(MOSQUITTO, reason="needs Mosquitto")]
WAIT_S = 60


@asynccontextmanager
async def mosquitto(file, text):
    file.write_text(f"user {getpass.getuser()}\nlog_type error\nset_tcp_nodelay true\n{text}")
    process = await trio.lowlevel.open_process([MOSQUITTO, "-c", file])
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def dial(port):
    with trio.fail_after(WAIT_S):
        while True:
            try:
                return await trio.open_tcp_stream("127.0.0.1", port)
            except OSError:
                await trio.sleep(0.05)


async def log_in(stream, client_id, text="", **login):
    client = RawClient(stream, 5)
    await client.send(connect_packet(client_id, **login))
    client.codes = [(await client.read(2, wait_s=WAIT_S))[1][1]]
    if text and client.codes == [0]:
        await client.send(packet(0x82, b"\0\7\0" + string(text) + b"\x08"))
        client.codes.append((await client.read(9, wait_s=WAIT_S))[1][-1])
    return client


async def publish(client, topics, **options):
    """Return whether each message was accepted."""
    accepted = []
    for topic in topics:
        await client.send(client.publish_packet(topic, b"x", 1, **options))
        accepted.append((await client.read(4, wait_s=WAIT_S))[1][2:3] < b"\x80")
    return accepted


async def topics_so_far(client):
    await client.send(packet(0xC0))
    found = []
    while (got := await client.read(3, 13, wait_s=WAIT_S))[0] != 0xD0:
        found.append(client.parse(*got).topic)
    return found


def certificate(directory, name):
    files = str(directory / f"{name}.crt"), str(directory / f"{name}.key")
    command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), "-subj", f"/CN={name}", "-out", files[0], "-keyout", files[1]], check=True)
    return files
