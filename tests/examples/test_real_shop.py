"""examples/shop.py: its members boot in each order, and every program and daemon restarts cleanly under load."""

import signal
import sqlite3
import threading
from contextlib import ExitStack, closing
from itertools import permutations

import httpx
import pytest

from bench.harness.servers import free_port
from tests.examples.programs import Program, team_of_three, wait_for

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]
ROLES = ("web", "billing", "audit")


class Customer(threading.Thread):
    """Places numbered orders, each until it is accepted."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self._url = f"http://127.0.0.1:{port}"
        self._is_over = threading.Event()
        self.accepted = 0
        self.refusals = []
        self.start()

    def run(self):
        with httpx.Client(base_url=self._url, timeout=60, trust_env=False) as http:
            while not self._is_over.wait(0.02):
                try:
                    status = http.put(f"/orders/{self.accepted}").status_code
                except httpx.TransportError:
                    status = "unreachable"
                if status == 202:
                    self.accepted += 1
                else:
                    self.refusals.append(status)

    def go_on(self, *, excused=None):
        """Wait for further orders, and check the refusals since the last call."""
        aim = self.accepted + 10
        wait_for("further orders", lambda: self.accepted >= aim)
        refusals, self.refusals = self.refusals, []
        assert set(refusals) <= {excused}

    def close(self):
        self._is_over.set()
        self.join()


@pytest.mark.parametrize("order", list(permutations(ROLES)), ids="_".join)
@pytest.mark.long_except("billing_audit_web")
def test_each_order_is_accepted_billed_and_audited(order, tmp_path):
    port = free_port()
    words = {"web": [port], "billing": [tmp_path / "bills.db"], "audit": []}
    programs = {}

    def billed():
        with closing(sqlite3.connect(tmp_path / "bills.db")) as db:
            return {row[0] for row in db.execute("select id from bills")}

    def catch_up():
        orders = set(map(str, range(customer.accepted)))
        wait_for("the audit", lambda: orders <= set(programs["audit"].said("audited ")))
        wait_for("the bills", lambda: programs["billing"].lines and orders <= billed())

    with team_of_three() as team, closing(Customer(port)) as customer, ExitStack() as stack:
        members = dict(zip(ROLES, team, strict=False))
        for member in members.values():
            member.end(signal.SIGTERM)
        for role in order:
            members[role].start()
            program = programs[role] = stack.enter_context(closing(Program(members[role], "shop", role, *words[role])))
            if role == "web":
                customer.go_on(excused="unreachable")
            else:
                wait_for("work, or a word about waiting", lambda program=program: program.lines or program.errors)
        catch_up()
        for role in order:
            customer.go_on()
            programs[role].restart(signal.SIGTERM)
            customer.go_on(excused="unreachable" if role == "web" else None)
            catch_up()
            members[role].restart(signal.SIGTERM)
            customer.go_on(excused=503 if role == "web" else None)
            catch_up()
        customer.close()
        catch_up()
        for program in programs.values():
            assert program.process.poll() is None and "Traceback" not in "".join(program.errors), program.errors
    bills, audited = programs["billing"].said("billed "), programs["audit"].said("audited ")
    assert sorted(map(int, bills)) == list(range(customer.accepted))
    repeats = len(programs["billing"].said("repeated ")), len(audited) - len(set(audited))
    print(f"{customer.accepted} orders; repeats at billing and at the audit: {repeats}")
