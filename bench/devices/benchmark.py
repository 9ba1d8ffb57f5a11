"""Two hubs and a thousand leaves behind one NAT, beside Mosquitto. Needs root, ip and nft."""

import os
import shutil
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from bench.devices.fleets import DAY_S, DeviceFleet, MqttFleet, NodeFleet, peak_mb
from bench.devices.network import SERVER_IPS, CarrierNetwork
from bench.harness.compare import FULL, QUICK, Run
from bench.harness.environment import process_cpu_s
from bench.harness.processes import UnfinishedRunError, WorkerError, other_process
from bench.harness.report import Result, Sample
from bench.network.lab import Lab, why_not
from dep2p.base.concurrency import exception_groups
from dep2p.base.system.process import raise_descriptors_max


@dataclass(frozen=True, slots=True)
class FleetPlan:
    """The sizes of the three realms without their hubs, and how long each phase lasts."""

    leaves: int = 1_000
    few_leaves: int = 8
    members: int = 38
    rounds: int = 2
    interval_s: float = 10.0
    settle_s: float = 5.0
    before_idle_s: float = 5.0
    idle_s: float = 90.0
    mqtt_idle_s: float = 60.0
    timeout_s: float = 345.0


_PLANS: Final = {
    FULL: FleetPlan(rounds=12, settle_s=15, before_idle_s=600, idle_s=900, mqtt_idle_s=900, timeout_s=2_400),
    QUICK: FleetPlan(),
}
_TINY: Final = FleetPlan(4, 1, 1, rounds=1, interval_s=0.5, settle_s=0.2, before_idle_s=0, idle_s=1, mqtt_idle_s=1)
_PEER: Final = "mosquitto"


async def devices(run: Run) -> list[Result]:
    """Measure enrolment, loss, CPU, idle bytes, recovery and memory."""
    plan, results = _PLANS.get(run.effort, _TINY), list[Result]()
    failure = f"the run did not end within {plan.timeout_s:g} s"
    try:
        with trio.move_on_after(plan.timeout_s):
            await _measure(run, plan, results)
            return results
    except* WorkerError as errors:
        failure = "\n".join(map(str, exception_groups.leaves(errors)))
    raise UnfinishedRunError(failure, results)


async def _measure(run: Run, plan: FleetPlan, results: list[Result]) -> None:
    """Add each result as soon as it is known."""
    program = shutil.which(_PEER) or shutil.which(_PEER, path="/usr/sbin")
    if (reason := why_not()) or program is None or shutil.which("nft") is None:
        raise WorkerError(reason or "install the Debian packages mosquitto and nftables")
    raise_descriptors_max(65_536)  # Mosquitto inherits it
    with tempfile.TemporaryDirectory(prefix="dep2p-devices-") as folder, Lab() as lab:
        conf, network = trio.Path(folder, "mosquitto.conf"), CarrierNetwork(lab, "mqtt")
        await conf.write_text(f"listener 1883 {SERVER_IPS[0]}\nallow_anonymous true\n")
        async with (
            other_process(network.servers.command(program, "-c", str(conf)), os.environ) as broker,
            run.crew() as crew,
        ):
            leaves, few, members = (
                NodeFleet(crew, CarrierNetwork(lab, name), size)
                for name, size in (("leaves", plan.leaves), ("few", plan.few_leaves), ("members", plan.members))
            )
            mqtt = MqttFleet(crew, network, plan.leaves)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(few.enrol, folder, is_leaf=True))
                nursery.start_soon(partial(members.enrol, folder, is_leaf=False))
            enrol_s = await leaves.enrol(folder, is_leaf=True)
            await mqtt.start()
            _say(f"{leaves.size} leaves enrolled in {enrol_s:.0f} s")
            work = await _work(plan, leaves, mqtt, broker.pid)
            results += work
            _say(f"{_figures(work)}; measuring idle traffic")
            idle = await _idle(plan, {"idle": leaves, "idle/10": few, "idle/member": members}, mqtt)
            results += idle
            _say(f"{_figures(idle)}; killing a hub")
            peaks_mb = [peak_mb(hub.pid) for hub in leaves.collectors]
            recovery_s, moved = await leaves.kill_hub()
            hub_mb = max(*peaks_mb, peak_mb(leaves.collectors[0].pid))
            counts = {"leaves": leaves.size, "moved": moved, "enrolment_s": round(enrol_s)}
            results += [
                Result("devices/recovery", "seconds", "the limit", [Sample(recovery_s)], [Sample(60.0)], counts, 1.0),
                Result("devices/hub-memory", "MB", _PEER, [Sample(hub_mb)], [Sample(peak_mb(broker.pid))]),
            ]


def _figures(results: list[Result]) -> str:
    return ", ".join(f"{each.name} {each.value:.3g} (beside {each.peer_value:.3g})" for each in results)


def _say(text: str) -> None:
    print(f"devices: {text}", file=sys.stderr, flush=True)


async def _work(plan: FleetPlan, leaves: NodeFleet, mqtt: MqttFleet, broker_pid: int) -> list[Result]:
    lost: dict[DeviceFleet, float] = {}
    percent: dict[DeviceFleet, float] = {}

    async def readings(fleet: DeviceFleet, pids: list[int]) -> None:
        began_s, before_s = trio.current_time(), {pid: process_cpu_s(pid) for pid in pids}
        lost[fleet] = await fleet.send_readings(plan.rounds, plan.interval_s)
        percent[fleet] = 100 * max(process_cpu_s(pid) - before_s[pid] for pid in pids) / (trio.current_time() - began_s)

    await trio.sleep(plan.settle_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(readings, leaves, [hub.pid for hub in leaves.collectors])
        nursery.start_soon(readings, mqtt, [broker_pid])
    lost[leaves] += await leaves.send_commands()
    counts = {"readings": plan.rounds * leaves.size, "commands": leaves.size}
    return [
        Result("devices/lost", "lost", _PEER, [Sample(lost[leaves])], [Sample(lost[mqtt])], counts),
        Result("devices/hub-cpu", "%", _PEER, [Sample(percent[leaves])], [Sample(percent[mqtt])]),
    ]


async def _idle(plan: FleetPlan, fleets: dict[str, NodeFleet], mqtt: MqttFleet) -> list[Result]:
    await trio.sleep(plan.before_idle_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mqtt.measure_idle, plan.mqtt_idle_s)
        for fleet in fleets.values():
            nursery.start_soon(fleet.measure_idle, plan.idle_s)
    async with trio.open_nursery() as nursery:
        for fleet in fleets.values():
            nursery.start_soon(fleet.measure_renewals, plan.settle_s)
    return [
        Result(
            f"devices/{name}",
            "MB/day",
            "MQTT client",
            [Sample((DAY_S * fleet.idle_bytes_per_s + fleet.renewal_bytes) / 1e6)],
            [Sample(DAY_S * mqtt.idle_bytes_per_s / 1e6)],
            {"members": fleet.size + len(SERVER_IPS), "renewal_bytes": round(fleet.renewal_bytes)},
            None if name == "idle/member" else 1 / 2.5,
        )
        for name, fleet in fleets.items()
    ]
