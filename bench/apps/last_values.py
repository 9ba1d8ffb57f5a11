"""last-values/SIGNING: a late joiner gets the last values of 10,000 topics, against retained messages of mosquitto.

Ours is a program of one daemon that reads the capturing queue of another. Theirs is a program with paho-mqtt. The time
runs from the call that subscribes to the last value. Our subscriber checks each value's signature, so there are two
cases: ``batch``, published in a burst in which up to 64 share a signature, and ``single``, each with its own.

The cases ``retained-…`` read retained values instead. The joiner's daemon keeps none, so it fetches and checks them.
In ``retained-kept`` the program uses a keeper, as on any member that others can dial. It checked them on arrival.
"""

import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness import servers
from bench.harness.compare import TINY, Run, alternate
from bench.harness.environment import process_cpu_s
from bench.harness.processes import WorkerError
from bench.harness.report import Result, Sample
from bench.messaging.daemon import ready_daemon
from dep2p import Limits, Node, Realm, TopicMessage
from dep2p.client import Client
from dep2p.node.pubsub.service import params_from

if TYPE_CHECKING:
    from paho.mqtt.client import Client as MqttClient

_BODY: Final = bytes(100)
_SIGN_BATCH_MAX: Final = {"batch": 64, "single": 1}
_WAIT_S: Final = 300.0
_TARGETS: Final = {"batch": 1.0, "single": 0.5, "kept": 1.0}
_RETAINED: Final = "retained-"


async def last_values(run: Run) -> list[Result]:
    """Measure all cases. Raises WorkerError."""
    count, realm = 100 if run.effort is TINY else 10_000, Realm.generate("bench")
    async with AsyncExitStack() as stack:
        try:
            broker = servers.mosquitto()
        except servers.NotInstalledError as error:
            raise WorkerError(str(error)) from None
        stack.callback(broker.remove)
        broker.start()
        await trio.to_thread.run_sync(_retain, broker.port, count)
        options = (DAEMON_OPTIONS, (*DAEMON_OPTIONS, "--set=limits.retained_items_max=0"))
        daemons = [await stack.enter_async_context(ready_daemon(realm, *each)) for each in options]
        keeper, joiner = [await stack.enter_async_context(Client.open(data_dir=place)) for _, place in daemons]
        await joiner.connect((await keeper.listen_addrs())[0])
        for signing in _SIGN_BATCH_MAX:
            await _capture(keeper, realm, signing, count)
        pids = [pid for pid, _ in daemons]
        cases = [kind + signing for kind in ("", _RETAINED) for signing in _SIGN_BATCH_MAX]
        measures = [partial(_timed, partial(_ours, joiner, case, count), pids, count) for case in cases]

        measures.append(partial(_timed, partial(_ours, keeper, _RETAINED + "single", count), pids, count))
        cases.append(_RETAINED + "kept")

        async def retained() -> float:
            return await trio.to_thread.run_sync(_theirs, broker.port, count)

        *ours, theirs = await alternate(run, [*measures, partial(_timed, retained, [broker.pid], count)])
    return [
        Result(f"last-values/{case}", "1/s", "mosquitto", mine, theirs, target=_TARGETS[case.removeprefix(_RETAINED)])
        for case, mine in zip(cases, ours, strict=True)
    ]


async def _timed(measure: Callable[[], Awaitable[float]], pids: list[int], count: int) -> Sample:
    def cpu_s() -> float:
        return time.process_time() + sum(map(process_cpu_s, pids))

    before_s = cpu_s()
    seconds = await measure()
    return Sample(count / seconds, cpu_us=(cpu_s() - before_s) / count * 1e6)


async def _capture(keeper: Client, realm: Realm, signing: str, count: int) -> None:
    queues = keeper.queues.of(realm.name)
    await queues.create(signing, {"capture": f"{signing}.>", "capture_last": True})
    params = replace(params_from(Limits()), sign_batch_max=_SIGN_BATCH_MAX[signing])
    addrs = await keeper.listen_addrs()
    with trio.fail_after(_WAIT_S):
        async with Node.open(
            realm,
            listen=["/ip4/127.0.0.1/tcp/0"],
            bootstrap=addrs,
            pubsub_params=params,
            limits=Limits(retained_items_max=0),
        ) as node:
            while not node.pubsub().peers(f"{signing}.0.temp"):  # noqa: ASYNC110
                await trio.sleep(0.05)
            for number in range(count):
                await node.publish(f"{signing}.{number}.temp", _BODY)
            while (await queues.info(signing)).kept < count:  # noqa: ASYNC110
                await trio.sleep(0.2)
            for start in range(0, count, 64):
                async with trio.open_nursery() as nursery:
                    for number in range(start, min(start + 64, count)):
                        topic = f"{_RETAINED}{signing}.{number}.temp"
                        nursery.start_soon(partial(node.publish, topic, _BODY, retain=True))


async def _ours(joiner: Client, case: str, count: int) -> float:
    is_retained = case.startswith(_RETAINED)
    began_s, topics = time.perf_counter(), set[str]()
    with trio.fail_after(_WAIT_S):
        async with joiner.subscribe(f"{case}.*.temp", last=not is_retained, retained=is_retained) as messages:
            async for message in messages:
                if not isinstance(message, TopicMessage):
                    raise WorkerError(f"last values were lost: {message}")
                topics.add(message.topic)
                if len(topics) == count:
                    return time.perf_counter() - began_s
    raise WorkerError("the subscription has ended")


def _connected(port: int) -> "MqttClient":
    from paho.mqtt.client import Client as MqttClient
    from paho.mqtt.enums import CallbackAPIVersion

    client, is_connected = MqttClient(CallbackAPIVersion.VERSION2), threading.Event()

    def on_connect(*_details: object) -> None:
        is_connected.set()

    client.on_connect = on_connect
    client.connect("127.0.0.1", port)
    while not is_connected.is_set():
        client.loop()
    return client


def _retain(port: int, count: int) -> None:
    client = _connected(port)
    for number in range(count):
        client.publish(f"sensors/{number}/temp", _BODY, retain=True)
    last = client.publish("done", qos=1)
    while not last.is_published():
        client.loop()
    client.disconnect()


def _theirs(port: int, count: int) -> float:
    client, topics = _connected(port), set[str]()
    client.on_message = lambda _client, _data, message: topics.add(message.topic)
    began_s = time.perf_counter()
    client.subscribe("sensors/+/temp")
    while len(topics) < count:
        if time.perf_counter() - began_s > _WAIT_S:
            raise WorkerError(f"mosquitto has sent {len(topics)} of {count} retained messages")
        client.loop()
    seconds = time.perf_counter() - began_s
    client.disconnect()
    return seconds
