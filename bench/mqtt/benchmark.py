"""mqtt: `mosquitto_pub` to `mosquitto_sub` through one broker and through two, and the memory of idle clients."""

import base64
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import IO, Final

import trio

from bench.harness.compare import TINY, Run, ours_and_theirs
from bench.harness.environment import process_cpu_s, process_rss_kb
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.harness.servers import missing
from bench.mqtt.brokers import RunningBroker, daemons, mosquittos
from bench.mqtt.idle import idle_sites
from dep2p.base.system.process import raise_descriptors_max
from dep2p.protocols.mqtt import packets
from dep2p.protocols.mqtt.encoder import encode_packet
from dep2p.protocols.mqtt.fields import prefixed

_LINE: Final = b"x" * 100 + b"\n"
_MESSAGES_PER_S: Final = (50_000, 5_000)
"""The messages of a round for each second of the effort, by QoS."""
_TARGETS: Final = {0: 0.5}
_BYTES_RATIO_MAX: Final = 1.6
_CLIENT_KB_MAX: Final = 20
_CONNECTING_MAX: Final = 50
_WAIT_S: Final = 60.0


async def mqtt(run: Run) -> list[Result]:
    """Measure all cases. Raises WorkerError."""
    if shutil.which("mosquitto_pub") is None:
        raise WorkerError(str(missing("mosquitto-clients")))
    return [
        *await mqtt_rates(run, "local", 1, [0]),
        *await mqtt_rates(run, "sites", 2, [0, 1]),
        await _memory(run),
        *await idle_sites(run),
    ]


async def mqtt_rates(run: Run, name: str, brokers: int, levels: Sequence[int]) -> list[Result]:
    """Measure each QoS level through so many brokers. Raises WorkerError."""
    results: list[Result] = []
    async with AsyncExitStack() as stack:
        sides = [await daemons(stack, brokers)]
        if run.has_peers:
            sides.append(mosquittos(stack, brokers))
        for qos in levels:
            count = round(run.effort.seconds * _MESSAGES_PER_S[qos])
            flows = [await open_flow(stack, side, qos) for side in sides]
            ours, theirs = await ours_and_theirs(run, [partial(each.measure, count) for each in flows])
            results.append(
                Result(f"mqtt/{name}/qos{qos}", "msg/s", "mosquitto", ours, theirs, target=_TARGETS.get(qos))
            )
            if qos and run.has_peers and shutil.which("ss") is not None:
                ours, theirs = [[await each.measure_bytes(count)] for each in flows]
                results.append(
                    Result(f"mqtt/{name}/bytes", "B", "mosquitto", ours, theirs, target=1 / _BYTES_RATIO_MAX)
                )
    return results


class MqttFlow:
    """The publisher's input, and the file to which the subscriber prints."""

    def __init__(self, brokers: list[RunningBroker], lines: trio.abc.SendStream, output: IO[bytes]) -> None:
        self._brokers, self._lines, self._output = brokers, lines, output.fileno()

    def _size(self) -> int:
        return os.fstat(self._output).st_size

    def _cpu_s(self) -> float:
        return sum(process_cpu_s(each.pid) for each in self._brokers)

    async def wait_subscribed(self) -> None:
        """Publish until a message arrives. Raises WorkerError."""
        with trio.move_on_after(_WAIT_S):
            while not self._size():
                await self._lines.send_all(b"?\n")
                await trio.sleep(0.1)
            await self._lines.send_all(b"!\n")
            while os.pread(self._output, 1, self._size() - 2) != b"!":  # noqa: ASYNC110  (a file has no event)
                await trio.sleep(0.01)
            return
        raise WorkerError(f"mosquitto_sub got nothing in {_WAIT_S:g} s")

    async def measure_bytes(self, count: int) -> Sample:
        """Count the bytes between the brokers for a message that hardly compresses. Raises WorkerError."""
        before = self._brokers[0].uplink_bytes()
        await self.measure(count, b"".join(base64.b85encode(os.urandom(80)) + b"\n" for _ in range(count)))
        return Sample((self._brokers[0].uplink_bytes() - before) / count)

    async def measure(self, count: int, lines: bytes = b"") -> Sample:
        """Time so many messages. Raises WorkerError."""
        end, began_s, cpu_s = self._size() + count * len(_LINE), trio.current_time(), self._cpu_s()
        with trio.move_on_after(_WAIT_S):
            await self._lines.send_all(lines or _LINE * count)
            while self._size() < end:  # noqa: ASYNC110  (a pipe would wake this process for each message)
                await trio.sleep(0.002)
        if self._size() != end:
            raise WorkerError(f"{count - (end - self._size()) // len(_LINE)} of {count} messages arrived")
        return Sample(count / (trio.current_time() - began_s), cpu_us=(self._cpu_s() - cpu_s) / count * 1e6)


async def open_flow(stack: AsyncExitStack, brokers: list[RunningBroker], qos: int) -> MqttFlow:
    """Start a publisher at the first broker, and a subscriber at the last."""
    output = stack.enter_context(tempfile.TemporaryFile())

    async def start(program: str, broker: RunningBroker, *options: str) -> trio.abc.SendStream:
        command = [program, "-h", "127.0.0.1", "-p", str(broker.port), "-q", str(qos), *options]
        process = await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, stdout=output)
        assert process.stdin is not None
        stack.push_async_callback(process.wait)
        stack.callback(process.kill)
        return await stack.enter_async_context(process.stdin)

    await start("mosquitto_sub", brokers[-1], "-t", f"qos{qos}/+/temp", *(("-c", "-i", "reader") if qos else ()))
    flow = MqttFlow(brokers, await start("mosquitto_pub", brokers[0], "-t", f"qos{qos}/hall/temp", "-l"), output)
    await flow.wait_subscribed()
    return flow


async def _memory(run: Run) -> Result:
    count = 500 if run.effort is TINY else 10_000
    raise_descriptors_max(2 * count)  # the brokers inherit it
    async with AsyncExitStack() as stack:
        brokers = [*await daemons(stack, 1), *mosquittos(stack, 1)]
        try:
            ours, theirs = [await trio.to_thread.run_sync(_idle_kb, each, count) for each in brokers]
        except OSError as error:
            raise WorkerError(f"cannot connect {count} clients (see `ulimit -Hn`): {error}") from None
    target = theirs / _CLIENT_KB_MAX
    return Result("mqtt/client-memory", "KB", "mosquitto", [Sample(ours)], [Sample(theirs)], target=target)


def _idle_kb(broker: RunningBroker, count: int) -> float:
    """Return the growth of a broker for each client with a filter of its own."""
    accepted = encode_packet(packets.CONNACK, b"\0\0") + encode_packet(packets.SUBACK, b"\0\1\1")
    with ExitStack() as stack:

        def connect(numbers: range) -> None:
            sockets = [
                stack.enter_context(socket.create_connection(("127.0.0.1", broker.port), _WAIT_S)) for _ in numbers
            ]
            for number, each in zip(numbers, sockets, strict=True):
                hello = prefixed("MQTT") + b"\4\2" + (600).to_bytes(2) + prefixed(f"device{number}")
                wish = b"\0\1" + prefixed(f"devices/{number}/commands/#") + b"\1"
                each.sendall(encode_packet(packets.CONNECT, hello) + encode_packet(packets.SUBSCRIBE, wish))
            for each in sockets:
                with each.makefile("rb") as answers:
                    if (answer := answers.read(len(accepted))) != accepted:
                        raise WorkerError(f"a client after number {numbers[0]} was refused: {answer.hex()}")

        connect(range(count, count + 1))  # the broker has finished starting
        before_kb = process_rss_kb(broker.pid)
        for first in range(0, count, _CONNECTING_MAX):
            connect(range(first, first + _CONNECTING_MAX))
        return (process_rss_kb(broker.pid) - before_kb) / count
