"""The command line of the benchmarks."""

import argparse
import json
import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from bench.apps.benchmark import apps, bodies
from bench.apps.folders import folders
from bench.apps.last_values import last_values
from bench.apps.shared_folder import shared_folder
from bench.apps.subjects import subjects
from bench.apps.values import values
from bench.devices.benchmark import devices
from bench.devices.thin import thin
from bench.distance.benchmark import distance
from bench.distance.slow_link import slow_link
from bench.footprint import footprint
from bench.gate import gate
from bench.gateway.benchmark import gateway
from bench.harness.compare import FULL, QUICK, TINY, Run
from bench.harness.environment import describe
from bench.harness.processes import UnfinishedRunError, WorkerError
from bench.harness.report import Report, Result
from bench.history.daemons import history
from bench.history.repair import repair
from bench.hostile.benchmark import SCENARIOS, hostile
from bench.hub.benchmark import hub
from bench.log.benchmark import log
from bench.messaging.delivery import delivery
from bench.messaging.dialing import dial
from bench.messaging.memory import memory
from bench.messaging.messages import local, notify, request, stream
from bench.messaging.session import session
from bench.mqtt.benchmark import mqtt
from bench.ordering.throughput import ordered
from bench.peers.benchmark import peers
from bench.pubsub.benchmark import pubsub
from bench.pubsub.simulator import simulator
from bench.queues.benchmark import queue, queue_scale
from bench.queues.crash import STORES, crash
from bench.reach.matrix import nat
from bench.reach.recovery import recovery
from bench.reach.soak import soak
from bench.realm.benchmark import MEMBERS_MIN, realm
from bench.spark.benchmark import spark
from bench.spark.month import spark_month
from bench.spark.readings import spark_readings
from bench.tracing.recording import trace
from bench.upgrade.benchmark import upgrade
from dep2p.base.concurrency.exception_groups import leaves

BENCHES: Mapping[str, tuple[Callable[[Run], Awaitable[list[Result]]], str]] = {
    "apps": (apps, "requests, publishes and a queue from asyncio and blocking programs, against nats-py"),
    "bodies": (bodies, "the same requests and publishes with bodies of 10 kB, and with typed ones"),
    "log": (log, "acknowledged publishes into a capture, against JetStream and mosquitto; a large backlog"),
    "hub": (hub, "lone readings of 100 leaves, against JetStream; a history of 30 million, against one of 3 million"),
    "subjects": (subjects, "one pattern over 10, 1,000 and 100,000 topics, against nats-py"),
    "gateway": (gateway, "400 and 4,000 subscriptions of one program: open, deliver, churn, restart, against nats-py"),
    "last-values": (last_values, "the last values of 10,000 topics for a late joiner, against mosquitto"),
    "repair": (repair, "finding 100 missing messages among 100,000 and a million; filling an empty copy"),
    "devices": (devices, "two hubs and 1,000 leaves behind one NAT: idle bytes, loss, recovery, against mosquitto"),
    "thin": (thin, "a leaf's bytes for a reading and for waking, against MQTT over TLS; an alarm behind an upload"),
    "mqtt": (mqtt, "MQTT clients on one daemon and on two sites, and 10,000 idle ones, against mosquitto"),
    "request": (request, "100 B there and back, 1 and 64 in flight, against the py-libp2p helper and raw TCP"),
    "notify": (notify, "100 B one way, against an unbatched py-libp2p stream"),
    "local": (local, "100 B between two programs of one node, against two nodes over loopback"),
    "distance": (distance, "streams, files, requests and pub/sub at 50 and 200 ms, with loss, against plain TCP"),
    "slow-link": (slow_link, "a small request while a stream fills a link of 2 or 20 Mbit/s with a deep buffer"),
    "nat": (nat, "two homes behind each pair of routers: from the join to the first answer, and the path"),
    "recovery": (recovery, "seconds until all pairs answer after a move, a partition, a sleep, the loss of a relay"),
    "soak": (soak, "20 daemons behind routers for 30 minutes, killed and moved: nothing is lost, nothing grows"),
    "upgrade": (upgrade, "five daemons under traffic go from the previous release to this tree, one at a time"),
    "stream": (stream, "bulk one way, against a py-libp2p stream"),
    "folders": (folders, "3,000 and 30,000 small files, ten large ones and a changed one, against rsync over ssh"),
    "shared-folder": (shared_folder, "ten followers behind a sharer's slow uplink, against rsync over ssh to each"),
    "values": (
        values,
        "1,000 and 10,000 keys: writing all, a replace and a first load, against NATS's key-value store",
    ),
    "dial": (dial, "a fresh node to a usable connection, against py-libp2p host.connect"),
    "memory": (memory, "resident memory, idle and for each connected peer, against a py-libp2p host"),
    "footprint": (footprint, "the start of a daemon and of commands; a daemon's memory before and after a burst"),
    "realm": (realm, "25 to 300 equal members in virtual time: the bytes of a start, a join, an hour and a publish"),
    "peers": (peers, "requests, one way, bulk and pub/sub, against zenoh, NATS, ZeroMQ, gRPC and iroh"),
    "pubsub": (pubsub, "1 KiB signed, among two and ten processes, and a burst, against js-libp2p and py-libp2p"),
    "delivery": (delivery, "100 B reliably, outbox in memory and on disk, and pushed in order, against notifies"),
    "queue": (queue, "durable queues, 1 KiB: publish, consume, fan out, over a connection, against other queues"),
    "ordered": (ordered, "1 KiB with keys over a connection, 4 partitions: in order, against shared; handing over"),
    "queue-scale": (queue_scale, "a backlog of a million messages, and 10,000 idle queues"),
    "crash": (crash, "kill -9 of a process with queues, many times: nothing acknowledged is lost, no id given twice"),
    "history": (history, "three daemons for ten minutes of restores, kills, flipped bits and clock steps"),
    "session": (session, "100 B pushed in order through a session and taken, against plain notifies"),
    "simulator": (simulator, "simulated events a second of one core, against a bare heapq loop with flooding nodes"),
    "trace": (trace, "what a trace costs: CPU and bytes an event, against libp2p's JSON; pub/sub with it and without"),
    "hostile": (hostile, "a member's requests while strangers, a member or a caller attack the node that answers"),
    "spark-readings": (
        spark_readings,
        "a million readings through Spark and into a queue, with kills, against JSON files",
    ),
    "spark": (spark, "reports over a synthetic trace, warm and cold, against DuckDB; needs `make spark-tools`"),
    "spark-month": (spark_month, "a round of the trace pipeline on day 30, against one on day 1; needs `make spark`"),
}


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parse the options. Exits with 2 on a usage error, as argparse does."""
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description="Benchmarks of dep2p against its peers, in the same run. See bench/README.md.",
    )
    parser.add_argument("name", metavar="NAME", choices=[*BENCHES, "all", "list", "gate"], help=", ".join(BENCHES))
    parser.add_argument("base", metavar="BASE", nargs="?", help="gate: the commit that this tree must not lose against")
    parser.add_argument("--quick", action="store_true", help="a shorter run: 25 seconds for most benchmarks or attacks")
    parser.add_argument("--json", action="store_true", help="one object on the last line of the output")
    parser.add_argument("--store", choices=STORES, help="crash: only this store; else each that is installed")
    parser.add_argument("--rounds", type=int, metavar="N", help="crash: the kills, 100 by default; folders: the rounds")
    parser.add_argument("--attack", choices=SCENARIOS, help="hostile: only this attack; else each of them")
    parser.add_argument("--members", type=int, metavar="N", help="realm: the largest size; else the most that fit")
    parser.add_argument("--profile", metavar="DIR", type=Path, help="write a cProfile file for each process; slower")
    parser.add_argument("--tiny", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--ours", default="dep2p", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if (options.name == "gate") != (options.base is not None):
        parser.error("gate, and nothing else, takes a commit: python -m bench gate main")
    has_foreign_rounds = options.rounds is not None and options.name != "folders"
    if options.name not in ("crash", "all") and (options.store is not None or has_foreign_rounds):
        parser.error("--store and --rounds are options of crash")
    if options.name not in ("hostile", "all") and options.attack is not None:
        parser.error("--attack is an option of hostile")
    if options.rounds is not None and options.rounds < 1:
        parser.error(f"--rounds is {options.rounds}: at least 1")
    if options.name not in ("realm", "all") and options.members is not None:
        parser.error("--members is an option of realm")
    if options.members is not None and options.members < MEMBERS_MIN:
        parser.error(f"--members is {options.members}: at least {MEMBERS_MIN}")
    return options


def main(arguments: list[str]) -> int:
    """Run what the arguments name; 0 when all of it ended with results and the gate found no loss, else 1."""
    options = parse(arguments)
    if options.name == "list":
        for name, (_, text) in BENCHES.items():
            print(f"{name:10} {text}")
        return 0
    effort = TINY if options.tiny else QUICK if options.quick else FULL
    if options.name == "folders" and options.rounds is not None:
        effort = replace(effort, rounds=options.rounds)
    if options.profile is not None:
        options.profile.mkdir(parents=True, exist_ok=True)
    run = Run(effort, profile_dir=options.profile, ours=options.ours)
    run.store, run.crash_rounds = options.store or "", options.rounds or 0
    run.attack, run.members = options.attack or "", options.members or 0
    report = Report(options.name, describe())
    failed = False
    for name in BENCHES if options.name == "all" else [options.name]:
        try:
            report.results += trio.run(partial(gate, options.base) if name == "gate" else BENCHES[name][0], run)
        except* WorkerError as errors:
            failed = True
            for error in leaves(errors):
                print(f"bench {name}: {error}", file=sys.stderr)
                if isinstance(error, UnfinishedRunError):
                    report.results += error.results
    report.environment["other_processes_cores"] = run.load.other_cores
    print(json.dumps(report.as_object()) if options.json else report.as_table())
    losses = [result.name for result in report.results if result.counts.get("is_loss")]
    if losses:
        print(f"slower than {options.base}: {', '.join(losses)}", file=sys.stderr)
    return 1 if failed or losses else 0


if __name__ == "__main__":
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # for the workers: an installed package has its bytecode
    sys.exit(main(sys.argv[1:]))
