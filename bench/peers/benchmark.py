"""peers/<work>/<peer>: the same work by two Python processes of each library, encrypted, both ends authenticated."""

import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median

from bench.harness import servers
from bench.harness.compare import Pair, Run, alternate, start_pairs
from bench.harness.environment import process_rss_kb
from bench.harness.processes import Crew, WorkerError
from bench.harness.report import Result
from bench.messaging.messages import MESSAGE_BYTES, OUR_PIECE_BYTES, Measure, ask, sending
from bench.peers.go_daemon import GoStreams, control_socket
from bench.peers.worker import LIBRARIES

P2PD = Path(__file__).parents[2] / "tests" / "kinds" / "interop" / "go" / "p2pd"
_NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
_CERTIFICATES = (
    "-subj /CN=authority -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign",
    "-subj /CN=localhost -keyout own.key -out own.pem -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE "
    "-addext subjectAltName=IP:127.0.0.1",
)


async def peers(run: Run) -> list[Result]:
    """Every work beside every library that is installed; the others are named on stderr."""
    works: dict[str, Callable[[Pair], Measure]] = {
        "request-1": lambda pair: partial(ask, run, pair, 1),
        "request-64": lambda pair: partial(ask, run, pair, 64),
        "notify": lambda pair: sending(run, pair, "notify", MESSAGE_BYTES),
        "bulk": lambda pair: sending(run, pair, "bulk", OUR_PIECE_BYTES),
        "pubsub": lambda pair: sending(run, pair, "notify", 1_024),
    }
    results: list[Result] = []
    with ExitStack() as stack:
        async with run.crew() as crew:
            others = await _start(crew, stack)
            nodes, topic = await start_pairs(run, crew, (run.ours, "dep2p/topic"))
            for work, measure in works.items():
                own = topic if work == "pubsub" else nodes
                pairs = {name: pair for name, pair in others.items() if work not in LIBRARIES[name].lacks}
                ours, *theirs = await alternate(run, [measure(pair) for pair in (own, *pairs.values())])
                for (name, pair), samples in zip(pairs.items(), theirs, strict=True):
                    cpu_ns = round(1_000 * median(each.cpu_us or 0.0 for each in samples))
                    counts = {"rss_mb": _rss_mb(own), "peer_rss_mb": _rss_mb(pair), "peer_cpu_ns": cpu_ns}
                    unit = "MB/s" if work == "bulk" else "1/s"
                    results.append(Result(f"peers/{work}/{name}", unit, LIBRARIES[name].title, ours, samples, counts))
    return results


def _rss_mb(pair: Pair) -> int:
    return round(sum(process_rss_kb(pid) for pid in (pair.server.pid, pair.client.pid, *pair.broker_pids)) / 1e3)


def _make_certificates(directory: str) -> None:
    for arguments in _CERTIFICATES:
        subprocess.run(f"{_NEW_CERTIFICATE} {arguments}".split(), cwd=directory, capture_output=True, check=True)


def _start_p2pd(socket: Path, stack: ExitStack) -> int:
    if not P2PD.exists():
        raise servers.NotInstalledError("make interop-peer")
    command = [str(P2PD), "-q", "-pubsub", "-listen", f"/unix{socket}", "-hostAddrs", "/ip4/127.0.0.1/tcp/0"]
    process = stack.enter_context(subprocess.Popen(command))
    stack.callback(process.kill)
    return process.pid


async def _start(crew: Crew, stack: ExitStack) -> dict[str, Pair]:
    keys = stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-bench-"))
    _make_certificates(keys)
    pairs: dict[str, Pair] = {}
    for name in LIBRARIES:
        address, broker_pids = f"127.0.0.1:{servers.free_port()}", list[int]()
        try:
            if issubclass(LIBRARIES[name], GoStreams):
                broker_pids = [
                    _start_p2pd(control_socket(Path(keys), address, role), stack) for role in ("server", "client")
                ]
            elif find_spec(name) is None:
                raise servers.NotInstalledError("pip install -r bench/peers/requirements.txt")
            if name == "nats":
                files = f'cert_file: "{keys}/own.pem", key_file: "{keys}/own.key", ca_file: "{keys}/ca.pem"'
                broker = servers.nats(f"tls {{{files}, verify: true}}")
                stack.callback(broker.remove)
                broker.start()
                address, broker_pids = f"127.0.0.1:{broker.port}", [broker.pid]
        except servers.NotInstalledError as error:
            print(f"bench peers: without {name}: {error}", file=sys.stderr)
            continue
        server, client = [await crew.start(name, role, "bench.peers.worker") for role in ("server", "client")]
        await server.call("serve", keys=keys, address=address)
        await client.call("connect", keys=keys, address=address)
        pairs[name] = Pair(server, client, tuple(broker_pids))
    if not pairs:
        raise WorkerError("no peer is installed")
    return pairs
