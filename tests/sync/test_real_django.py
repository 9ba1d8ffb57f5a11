"""Handlers that use Django's ORM get over the loss of their connection to PostgreSQL."""

import subprocess
import sys

import pytest

from tests.storage.conftest import running_servers  # noqa: F401

pytestmark = pytest.mark.real
HEAD = """
import asyncio, sys
import django, psycopg
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection
from dep2p import HandlerError, sync
from dep2p.client import Client

DATA_DIR, URL, MAX_AGE = sys.argv[1:]
options = psycopg.conninfo.conninfo_to_dict(URL)
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
settings.configure(DATABASES={"default": database | {"CONN_MAX_AGE": int(MAX_AGE)}})
django.setup()

def backend(_request):
    with connection.cursor() as cursor:
        return b"%d" % cursor.execute("select pg_backend_pid()").fetchone()

def scenario():
    with sync.Client(data_dir=DATA_DIR) as caller, psycopg.connect(URL) as admin:
        def ask():
            return int(caller.request(caller.peer_id(), "backend", b""))
        first, second = ask(), ask()
        admin.execute("select pg_terminate_backend(%s::int, 60000)", [second])
        try:
            ask()
        except HandlerError:
            assert first == second
        assert ask() != second
        print("kept" if first == second else "closed")

def blocking():
    with sync.Client(data_dir=DATA_DIR) as client:
        client.on_request("backend")(backend)
        client.handlers_ready()
        scenario()

async def asynchronous():
    async with Client.open(data_dir=DATA_DIR) as client:
        @client.on_request("backend")
        async def handle(request):
            return await sync_to_async(backend)(request)
        await client.handlers_ready()
        await asyncio.to_thread(scenario)
"""
PROGRAMS = {
    "blocking": (HEAD + "blocking()", "0", "closed\n"),
    "persistent": (HEAD + "blocking()", "600", "kept\n"),
    "gevent": ("from gevent import monkey; monkey.patch_all()" + HEAD + "blocking()", "600", "kept\n"),
    "asyncio": (HEAD + "asyncio.run(asynchronous())", "0", "kept\n"),
    "async_to_sync": (HEAD + "async_to_sync(asynchronous)()", "0", "kept\n"),
}


@pytest.mark.long_except("persistent")
@pytest.mark.parametrize("kind", PROGRAMS)
def test_a_lost_connection_fails_at_most_one_call(kind, data_dir, running_servers):  # noqa: F811
    program, max_age_s, printed = PROGRAMS[kind]
    command = [sys.executable, "-c", program, data_dir, running_servers("postgres").url, max_age_s]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (ran.returncode, ran.stdout) == (0, printed), ran.stderr
