"""Database servers of tests and benchmarks: on free loopback ports, in temporary directories."""

import atexit
import contextlib
import functools
import itertools
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

_READY = re.compile(
    rb"eady (to accept (read-only )?|for )connections|Server is ready|process up: PgBouncer|mosquitto .* running"
)


_PORTS = range(12_000, 32_768)
"""Below the ports that Linux gives to outgoing connections and to listeners on port 0."""
_ports = itertools.islice(itertools.cycle(_PORTS), secrets.randbelow(len(_PORTS)), None)


def free_port() -> int:
    """Return a loopback port that is free, and that the system will not give to another socket before its use."""
    for port in itertools.islice(_ports, len(_PORTS)):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise OSError(f"no loopback port from {_PORTS[0]} to {_PORTS[-1]} is free")


class NotInstalledError(Exception):
    """The server is not on this machine; the text says how to get it."""


def missing(what: str) -> NotInstalledError:
    """Return the error for a server that is not installed."""
    return NotInstalledError(f"{what} is not installed here: run packaging/services.sh")


def _environment(folder: Path) -> dict[str, str]:
    """Keep a server's temporary files in its own folder.

    When MariaDB starts, it deletes all temporary tables that it finds, including those of other running servers.
    """
    return {**os.environ, "TMPDIR": str(folder)}


class Server:
    """A server that can be killed and started again on its port and data."""

    def __init__(self, url: str, command: list[str], port: int, folder: Path) -> None:
        self.url = url
        self._command = command
        self.port = port
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The id of the running server."""
        assert self._process is not None
        return self._process.pid

    def start(self) -> None:
        """Start the server and wait until it takes connections: its port is open before, and refuses them."""
        with (self._folder / "log").open("ab") as log:
            before = log.tell()
            self._process = subprocess.Popen(
                self._command, stdout=log, stderr=log, start_new_session=True, env=_environment(self._folder)
            )
        for _ in range(600):
            if _READY.search((self._folder / "log").read_bytes()[before:]):
                return
            if self._process.poll() is not None:
                break
            time.sleep(0.05)
        raise RuntimeError((self._folder / "log").read_text())

    def stop(self, how: signal.Signals = signal.SIGINT) -> None:
        if self._process is not None:
            os.kill(self._process.pid, how)
            self._process.wait(20)
            self._process = None

    def signal_all(self, how: signal.Signals) -> None:
        """Kill or stop the server with its children, as the loss of its machine does."""
        if self._process is None:
            return
        pid = self._process.pid
        os.kill(pid, signal.SIGSTOP)  # it starts no further child; those of PostgreSQL leave its process group
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                if int(stat.read_bytes().rpartition(b")")[2].split()[1]) == pid:
                    os.kill(int(stat.parent.name), how)
        if how == signal.SIGKILL:
            self.stop(how)

    def remove(self) -> None:
        self.stop()
        shutil.rmtree(self._folder, ignore_errors=True)


@functools.cache
def _initial_data(*command: str, owner: int) -> Path:
    """Run a command that sets up a data directory, whose path completes its last word. That takes about a second."""
    folder = Path(tempfile.mkdtemp(prefix="dep2p-initial-data-", dir="/tmp"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    shutil.chown(folder, owner)
    words = [*command[:-1], f"{command[-1]}{folder}/data"]
    done = subprocess.run(words, check=False, capture_output=True, text=True, cwd=folder, env=_environment(folder))
    if done.returncode:
        raise RuntimeError(f"{shlex.join(words)} failed:\n{done.stdout}{done.stderr}")
    return folder / "data"


def _copy_initial_data(folder: Path, *command: str) -> None:
    """Give a server's folder its own ``data``. Unlike `shutil.copytree`, ``cp`` keeps the owner."""
    subprocess.run(["cp", "-a", _initial_data(*command, owner=folder.stat().st_uid), folder], check=True)


def postgres(port: int = 0, *, follows: Server | None = None) -> Server:
    """A new server, not started; with ``follows`` a standby of that one."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    on_path = shutil.which("initdb")
    if on_path is None and not found:
        raise missing("PostgreSQL")
    program = str(Path(on_path).resolve() if on_path else found[-1])  # the other programs lie beside it
    folder = Path(tempfile.mkdtemp(prefix="dep2p-postgres-", dir="/tmp"))
    as_user: list[str] = []
    if os.geteuid() == 0:  # postgres refuses root
        shutil.chown(folder, "postgres")
        as_user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
    data = folder / "data"
    if follows is None:
        _copy_initial_data(folder, *as_user, program, "-A", "trust", "-U", "dep2p", "-E", "UTF8", "--no-sync", "-D")
    else:
        backup = [str(Path(program).with_name("pg_basebackup")), "-d", follows.url, "-R", "--checkpoint=fast"]
        subprocess.run([*as_user, *backup, "-D", str(data), "--no-sync"], check=True, capture_output=True, cwd=folder)
    port = port or free_port()
    command = [*as_user, str(Path(program).with_name("postgres")), "-D", str(data), "-p", str(port)]
    command += ["-c", "listen_addresses=127.0.0.1", "-k", str(folder)]
    command += ["-c", "dynamic_shared_memory_type=mmap"]  # a killed server leaves no files in /dev/shm
    return Server(f"postgresql://dep2p@127.0.0.1:{port}/postgres", command, port, folder)


def pgbouncer(server: Server, mode: str = "transaction") -> Server:
    """A new pooler in front of ``server``, not started. Transactions take its server connections
    in turn, so that state left in one of them shows."""
    program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    if program is None:
        raise missing("PgBouncer")
    folder, port = Path(tempfile.mkdtemp(prefix="dep2p-pgbouncer-", dir="/tmp")), free_port()
    (folder / "conf").write_text(
        f"[databases]\npostgres = host=127.0.0.1 port={server.port} user=dep2p\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        f"pool_mode = {mode}\nserver_round_robin = 1\nmin_pool_size = 3\ndefault_pool_size = 3\n"
    )
    as_user = ["--user", "postgres"] if os.geteuid() == 0 else []  # pgbouncer refuses root
    if as_user:
        shutil.chown(folder, "postgres")
    return Server(
        f"postgresql://dep2p@127.0.0.1:{port}/postgres", [program, *as_user, str(folder / "conf")], port, folder
    )


def redis(port: int = 0, *, follows: Server | None = None, options: Sequence[str] = ()) -> Server:
    """A new server, not started; with ``follows`` a replica of that one."""
    program = shutil.which("redis-server")
    if program is None:
        raise missing("Redis")
    folder = Path(tempfile.mkdtemp(prefix="dep2p-redis-", dir="/tmp"))
    port = port or free_port()
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync", "no", *options]
    if follows is not None:
        command += ["--replicaof", "127.0.0.1", str(follows.port)]
    return Server(f"redis://127.0.0.1:{port}/0", command, port, folder)


class _Mariadb(Server):
    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        super().stop(how)  # it ignores SIGINT


def mariadb(*options: str) -> Server:
    """A new server with the database ``dep2p``, not started. Its user ``dep2p`` has all rights."""
    program, install = shutil.which("mariadbd", path=f"{os.defpath}:/usr/sbin"), shutil.which("mariadb-install-db")
    if program is None or install is None:
        raise missing("MariaDB")
    folder, port = Path(tempfile.mkdtemp(prefix="dep2p-mariadb-", dir="/tmp")), free_port()
    common = ["--no-defaults", "--innodb-log-file-size=16M"]
    common += ["--user=root"] if os.geteuid() == 0 else []
    _copy_initial_data(folder, install, *common, "--skip-test-db", "--skip-name-resolve", "--datadir=")
    (folder / "init.sql").write_text(
        "create database if not exists dep2p;\ncreate user if not exists dep2p;\n"
        "grant all on *.* to dep2p with grant option;\n"
    )
    command = [program, *common, "--bind-address=127.0.0.1", f"--port={port}", f"--socket={folder}/socket"]
    command += [f"--datadir={folder}/data", f"--init-file={folder}/init.sql", "--skip-name-resolve", *options]
    return _Mariadb(f"mysql://dep2p@127.0.0.1:{port}/dep2p", command, port, folder)


def _nats_program() -> str:
    program = shutil.which("nats-server") or shutil.which("nats-server", path="/usr/sbin")
    if program is None:
        raise missing("NATS")
    return program


def nats_can_sync() -> bool:
    """Whether the server knows ``sync_interval``: Debian 12 has 2.9, which does not."""
    version = subprocess.run([_nats_program(), "--version"], capture_output=True, text=True, check=True).stdout
    return [int(each) for each in re.findall(r"\d+", version)[:2]] >= [2, 10]


def nats(settings: str = "", *, syncs: bool = True) -> Server:
    """A new server with JetStream, not started. ``settings``: further lines of its configuration. ``syncs``: whether
    it waits for the disk, if it can."""
    sync = ", sync_interval: always" if syncs and nats_can_sync() else ""
    folder, port = Path(tempfile.mkdtemp(prefix="dep2p-nats-", dir="/tmp")), free_port()
    (folder / "conf").write_text(f'listen: "127.0.0.1:{port}"\njetstream {{store_dir: "{folder}"{sync}}}\n{settings}\n')
    return Server(f"nats://127.0.0.1:{port}", [_nats_program(), "-c", str(folder / "conf")], port, folder)


def create_certificate(folder: Path) -> None:
    """Write a broker's self-signed ``cert`` and its ``key``."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert"
    subprocess.run([*command.split(), "-subj", "/CN=broker"], cwd=folder, capture_output=True, check=True)


def mosquitto(settings: str = "") -> Server:
    """A new MQTT broker, not started. It sends a subscriber any number of retained messages."""
    program = shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin")
    if program is None:
        raise missing("mosquitto")
    folder, port = Path(tempfile.mkdtemp(prefix="dep2p-mosquitto-", dir="/tmp")), free_port()
    (folder / "conf").write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 0\n{settings}")
    return Server(f"mqtt://127.0.0.1:{port}", [program, "-c", str(folder / "conf")], port, folder)
