"""An export keeps a changed due time, and one that is cut is refused before anything is imported."""

import json

import pytest

from tests.cli.test_real_daemons import Person

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


@pytest.mark.long
def test_an_export_has_the_new_due_time_and_a_cut_one_imports_nothing(tmp_path):
    with Person(tmp_path, "ann") as ann:
        ann.start()
        ann.run("queue", "create", "old", "--compression", "zlib")
        ann.run("queue", "create", "new")
        ann.run("queue", "create-channel", "old", "workers", "--filter", "body.n < 2")
        moved = ann.json("queue", "put", "old", json.dumps({"n": 1, "pad": "x" * 500}), "--delay", "1h")["id"]
        ann.run("queue", "put", "old", '{"n": 0}')
        ann.run("queue", "deferred", "reschedule", "old", moved, "--delay", "1d")
        lines = ann.run("queue", "export", "old").stdout.splitlines(keepends=True)
        first = json.loads(lines[0])
        assert first["due_s"] - first["published_s"] >= 86_400
        assert "not a complete export" in ann.run("queue", "import", "new", "-", data=lines[0], expect=2).stderr
        assert "line 2" in ann.run("queue", "import", "new", "-", data="".join(lines)[:-9], expect=2).stderr
        assert ann.json("queue", "info", "new")["messages"] == 0
        ann.run("queue", "import", "new", "-", "--partial", data=lines[0])
        del first["more"]  # as earlier releases write it
        ann.run("queue", "import", "new", "-", data=json.dumps(first))
        again = [json.loads(line) for line in ann.run("queue", "export", "new").stdout.splitlines()]
        assert [(each["text"], each["due_s"] > first["due_s"] - 1) for each in again] == [(first["text"], True)] * 2


def test_an_export_names_what_it_leaves_out(tmp_path):
    with Person(tmp_path, "ann") as ann:
        ann.start()
        ann.run("queue", "create", "jobs", "--max-attempts", "1")
        ann.run("queue", "put", "jobs", "x")
        assert "leaves out" not in ann.run("queue", "export", "jobs").stderr
        ann.run("queue", "consume", "jobs", "c", "--exec", "false", "-n1", expect=1)
        ann.run("queue", "schedule", "set", "jobs", "nightly", "x", "--every", "1d")
        warnings = ann.run("queue", "export", "jobs").stderr
        assert "dead letters (1)" in warnings
        assert "schedules (1)" in warnings
