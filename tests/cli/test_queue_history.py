"""The commands show a capture's history, its copies and its readers, and take `inf` as a time of history."""

import json

import pytest

from tests.docs.howto.walks_setup import empty_folder, office, people
from tests.examples.programs import wait_for

__all__ = ["empty_folder", "office", "people"]
pytestmark = pytest.mark.real


def test_a_capture_shows_what_it_retains_and_who_reads_it(office):
    def run(text, code=0):
        done = office.cli(*text.split())
        assert done.code == code, done.err
        return " ".join((done.err if code else done.out).split())

    office.found(bob=office.bob)
    run("queue create events --realm team --capture shop.> --retain inf")
    for number in range(7):
        run(f"publish shop.placed {number} --reliable")
    assert run("subscribe shop.> --since inf --durable audit -n 2") == "0 1"
    wait_for("the start of the history", lambda: " since 2" in run("queue info events --realm team"))
    for text in ("queue ls --realm team", "queue info events --realm team"):
        shown = run(text)
        assert "shop.>: 7 messages" in shown and "without a time limit" in shown and "audit: 5 messages behind" in shown
    (summary,) = json.loads(run("queue ls --realm team --json"))["queues"]
    assert (summary["messages"], summary["kept"], summary["capture"]) == (0, 7, "shop.>")

    wait_for("the lag", lambda: "audit events team durable name behind 5" in run("top readers --once"))
    assert "events team shop.> 7 " in run("top captures --once")
    assert "events team capturing" in run("top queues --once")
    assert "capturing" in run("queue ls --realm team")
    (row,) = json.loads(run("top queues --once --json"))["table"]["rows"]
    assert (row["state"], row["state_label"]) == ("idle", "capturing"), "programs rely on the released state"

    run("subscribe shop.placed --durable audit -n 1")
    assert "audit: 6 messages behind on shop.placed" in run("queue info events --realm team")
    question = run("queue rm events --realm team", code=2)
    assert "7 messages" in question and question.count("audit") == 1 and "No other copy" in question

    def since_s():
        return json.loads(run("queue info events --realm team --json"))["history_since_s"]

    first_s = since_s()
    run("queue retain events --max-messages 1 --realm team")
    wait_for("a later start of the history", lambda: since_s() > first_s)

    assert json.loads(run("queue retain events --time inf --realm team --json"))["retention_s"] == 1e11
    assert "or inf for no limit" in run("queue retain events --time never --realm team", code=2)
