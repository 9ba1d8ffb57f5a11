"""An export keeps a changed due time, and one that is cut is refused before anything is imported."""

import json

import pytest

from tests.cli.real_daemons_setup import Person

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


def test_a_move_loses_no_dead_letter_or_schedule_and_runs_no_finished_job(tmp_path):
    def waiting():
        lines = ann.run("queue", "browse", "new", "--json").stdout.splitlines()
        return [(each["text"], each["key"]) for each in map(json.loads, lines)]

    with Person(tmp_path, "ann") as ann:
        ann.start()
        ann.run("queue", "create", "old", "--max-attempts", "1", "--retain", "1d")
        ann.run("queue", "put", "old", "done", "dead", "open", "--key", "k")
        ann.run("queue", "consume", "old", "c", "-n1")
        ann.run("queue", "consume", "old", "c", "--exec", "false", "-n1", expect=1)
        ann.run("queue", "schedule", "set", "old", "nightly", "x", "--cron", "0 0 29 2 *", "--header", "a=1")
        file, (schedule,) = str(tmp_path / "old.ndjson"), schedules_of(ann, "old")
        counts = ann.json("queue", "export", "old", "-o", file)
        assert (counts["messages"], counts["dead_letters"], counts["schedules"]) == (3, 1, 1)
        ann.run("queue", "rm", "old", "--yes")
        ann.run("queue", "create", "new")
        advice = ann.run("queue", "import", "new", file).stderr
        assert "--dead-letters c" in advice and "--finished" in advice
        assert waiting() == [("open", "k")] and schedules_of(ann, "new") == [schedule]
        assert "it has those of c" in ann.run("queue", "import", "new", file, "--dead-letters", "b", expect=2).stderr
        ann.run("queue", "import", "new", file, "--dead-letters", "c")
        assert waiting() == [("open", "k"), ("dead", "k")]
        assert "keeps its own schedule" in ann.run("queue", "import", "new", file, "--finished").stderr
        assert len(waiting()) == 5


def schedules_of(person, queue):
    return person.run("queue", "schedule", "ls", queue, "--json").stdout.splitlines()
