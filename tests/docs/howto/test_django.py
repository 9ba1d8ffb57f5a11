"""The project of the Django how-to, built from its page, takes orders while its database and its programs restart."""

import itertools
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import celery
import httpx
import psycopg
import pytest

from dep2p.sync import Client, decode_body
from tests.docs.howto.pages import text_of
from tests.examples.programs import SIGNALS, WAIT_S, Member, wait_for
from tests.storage import servers

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]
SERVICES = {
    "web": "gunicorn ",
    "relay": "dep2p queue relay ",
    "worker": "python manage.py worker",
    "celery": "celery ",
}
WEB_WORKERS = ("sync", "gevent")
SOURCES = (*WEB_WORKERS, "celery")
IN_STOCK, OUT_OF_STOCK = 3, 300


class Service:
    """A command of the page that keeps running."""

    def __init__(self, words, log, **options):
        self._words, self._options, self.log = words, options, log
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._words, stdout=log, stderr=log, process_group=0, **self._options)

    def end(self, number):
        assert self.process.poll() is None, "it has ended by itself"
        self.process.send_signal(number)
        return self.process.wait(WAIT_S)

    def close(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        print(f"{self.log.name}:\n{self.log.read_text()[-2_000:]}", file=sys.stderr)


def follow_the_page(folder, environ):
    """Write its files and run its commands, in order. Return the commands that keep running."""
    commands = {}
    for kind, block in re.findall(r"^```(\w+)\n(.*?)^```", text_of("blocking-programs", since="Django"), re.M | re.S):
        if kind == "python":
            path = folder / block.partition("\n")[0].removeprefix("# ")
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a" if path.name == "settings.py" else "w") as file:
                file.write(block)
            continue
        for line in block.splitlines():
            if service := next((name for name, start in SERVICES.items() if line.startswith(start)), None):
                commands[service] = shlex.split(line)
            else:
                subprocess.run(shlex.split(line), cwd=folder, env=environ, check=True)
    return commands


class Shop:
    """The running project, and its customers."""

    def __init__(self, stack, folder):
        root = stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-"))  # short enough for sockets
        self.daemon = stack.enter_context(closing(Member(Path(root))))
        self.database, broker = (self._started(stack, make()) for make in (servers.postgres, servers.redis))
        with psycopg.connect(self.database.url, autocommit=True) as db:
            db.execute("create database shop")
        self.daemon.wait_ready()
        environ = {key: value for key, value in os.environ.items() if not key.startswith(("DEP2P_", "DJANGO_"))} | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "HOME": root,
            "XDG_RUNTIME_DIR": root,
            "DEP2P_DATA_DIR": root,
            "PGHOST": "127.0.0.1",
            "PGPORT": str(self.database.port),
            "PGUSER": "dep2p",
            "CELERY_BROKER_URL": broker.url,
        }
        commands = follow_the_page(folder, environ)
        with Client(data_dir=root) as client:
            for channel in ("workers", "audit"):  # nobody reads the second, so the queue keeps every job
                client.queues.create_channel("invoices", channel)

        def run(name, words, **options):
            service = Service(words, folder / f"{name}.log", cwd=folder, env=environ, **options)
            return stack.enter_context(closing(service))

        self.relay, self.worker = run("relay", commands["relay"]), run("worker", commands["worker"])
        run("celery", [*commands["celery"], "--concurrency=1", "--without-mingle"])
        self._ports = {}
        for kind in WEB_WORKERS:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                self._ports[kind], fd = listener.getsockname()[1], listener.fileno()
                run(kind, [*commands["web"], f"--worker-class={kind}", f"--bind=fd://{fd}"], pass_fds=[fd])
        self._tasks = stack.enter_context(celery.Celery(broker=broker.url, set_as_current=False, fixups=[]))
        fresh = {"connection": "close"}
        self._http = stack.enter_context(httpx.Client(verify=False, trust_env=False, timeout=WAIT_S, headers=fresh))
        self._numbers = itertools.count()
        self.sent = []
        """The article, count and HTTP status of each order."""

    @staticmethod
    def _started(stack, server):
        stack.callback(server.remove)
        server.start()
        return server

    def column(self, statement):
        with psycopg.connect(self.database.url, dbname="shop") as db:
            return [value for (value,) in db.execute(statement)]

    def order(self, source, count):
        article, status = f"{source}-{next(self._numbers)}", None
        if source == "celery":
            self._tasks.send_task("shop.celery.reorder", (article, count))
        else:
            status = self._http.post(f"http://127.0.0.1:{self._ports[source]}/orders/{article}/{count}").status_code
        self.sent.append((article, count, status))
        return article

    def order_everywhere(self):
        """Through each source, place an order that is rolled back and then one that commits. Return the latter."""
        for source in SOURCES:
            self.order(source, OUT_OF_STOCK)
        return {self.order(source, IN_STOCK) for source in SOURCES}

    def wait_for_invoices(self, articles):
        invoiced = "select article from shop_order join shop_invoice on order_id = shop_order.id"
        with psycopg.connect(self.database.url, dbname="shop", autocommit=True) as db:
            wait_for("the invoices", lambda: articles <= {article for (article,) in db.execute(invoiced)})

    def ask_for_the_backlog(self):
        """This view calls the daemon."""
        for port in self._ports.values():
            assert self._http.get(f"http://127.0.0.1:{port}/backlog").raise_for_status().json()["audit"] > 0

    def restart_each(self, number):
        self.ask_for_the_backlog()
        self.order_everywhere()
        # SIGQUIT ends PostgreSQL without a checkpoint, as a crash does.
        self.database.stop(signal.SIGQUIT if number == signal.SIGKILL else signal.SIGINT)
        self.database.start()
        self.wait_for_invoices(self.order_everywhere())
        for part in (self.daemon, self.worker, self.relay):
            before = self.order_everywhere()
            code = part.end(number)
            assert code == 0 or (part, number) != (self.worker, signal.SIGTERM)
            meanwhile = self.order_everywhere()
            part.start()
            self.wait_for_invoices(before | meanwhile)
            self.ask_for_the_backlog()

    def check(self):
        """Each committed order has one job and its invoice, and there is no other job."""
        self.wait_for_invoices(self.order_everywhere())  # Celery has done its earlier tasks too
        committed = set(self.column("select article from shop_order"))
        self.wait_for_invoices(committed)
        wait_for("an empty outbox", lambda: not self.column("select id from dep2p_outbox"))
        with Client(data_dir=self.daemon.directory) as client, client.queues.export("invoices") as messages:
            jobs = [decode_body(message, dict)["order_id"] for message in messages]
        assert sorted(jobs) == self.column("select id from shop_order order by id")
        assert {article for article, _count, status in self.sent if status == 201} <= committed
        assert committed <= {article for article, count, _status in self.sent if count == IN_STOCK}
        assert "the connection is closed" not in self.worker.log.read_text()  # retries would hide a stale connection
        outcomes = Counter((article.partition("-")[0], count, status) for article, count, status in self.sent)
        assert all(outcomes[kind, OUT_OF_STOCK, 400] for kind in WEB_WORKERS)
        print(f"{len(self.sent)} orders, {len(committed)} committed and invoiced, {len(jobs)} jobs: {dict(outcomes)}")


@pytest.fixture
def shop(tmp_path):
    with ExitStack() as stack:
        started = Shop(stack, tmp_path)
        started.wait_for_invoices(started.order_everywhere())
        yield started


@pytest.mark.long
def test_each_committed_job_is_done_and_no_other_over_a_crash_of_each_part(shop):
    shop.restart_each(signal.SIGKILL)
    shop.check()
    assert shop.worker.end(signal.SIGTERM) == 0


@pytest.mark.long
def test_each_committed_job_is_done_and_no_other_over_five_minutes_of_orders_and_restarts(shop):
    is_over = threading.Event()

    def keep_ordering(source):
        counts = itertools.cycle([IN_STOCK, IN_STOCK, IN_STOCK, OUT_OF_STOCK])
        while not is_over.wait(0.5):
            shop.order(source, next(counts))

    rounds, end_s = 0, time.monotonic() + 300
    with ThreadPoolExecutor(len(SOURCES)) as customers:
        results = customers.map(keep_ordering, SOURCES)
        try:
            while time.monotonic() < end_s:
                shop.restart_each(SIGNALS[rounds % 2])
                rounds += 1
                time.sleep(10)
        finally:
            is_over.set()
        list(results)
    print(f"{rounds} restarts each of the database, the daemon, the worker and the relay")
    shop.check()
