"""`doctor` and `check` show what the check of the store's server has found."""

import json
import signal
from contextlib import ExitStack

import pytest
import redis

from tests.cli.real_daemons_setup import Person
from tests.storage import servers

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


def test_doctor_needs_no_daemon_and_check_reports_what_may_lose_messages(tmp_path):
    with ExitStack() as stack:
        options = ("--rename-command", "CONFIG", "SETTINGS", "--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru")
        server = servers.redis(*options)
        stack.callback(server.remove)
        server.start()
        admin = stack.enter_context(redis.from_url(server.url))
        ann = stack.enter_context(Person(tmp_path, "ann"))
        (ann.directory / "config.toml").write_text(f'[queues]\nstore = "{server.url}"\n')

        def states():
            checks = json.loads(ann.run("doctor", "--json", expect=None).stdout)["checks"]
            return {
                each["check"]: each["state"] for each in checks if "store" in each["check"] and each["state"] != "ok"
            }

        def kinds():
            return {each["kind"] for each in json.loads(ann.run("check", "--json", expect=1).stdout)["attention"]}

        assert states() == {"store eviction": "fail", "store persistence": "warn"}
        refusal = ann.run("daemon", expect=None).stderr
        assert "maxmemory-policy noeviction" in refusal and 'sync = "interval"' in refusal
        admin.execute_command("SETTINGS", "SET", "maxmemory-policy", "noeviction")
        ann.start()
        assert states() == {"store persistence": "warn"}
        assert "store_unchecked" in kinds()

        ann.kill(signal.SIGTERM)
        admin.execute_command("SETTINGS", "SET", "maxmemory-policy", "allkeys-lru")
        (ann.directory / "config.toml").write_text(f'[queues]\nstore = "{server.url}"\nsync = "interval"\n')
        ann.start()
        assert states() == {"store eviction": "warn"}
        assert "store_setup" in kinds()
