"""An export, as editors and shells save it, is imported like the original, or refused with the cause."""

import json
from itertools import count

import pytest

from tests.daemon.api.harness import serving

_numbers = count()
SAVED = {
    "with a byte order mark": lambda text: text.encode("utf-8-sig"),
    "with CRLF": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "with CR": lambda text: text.replace("\n", "\r").encode(),
    "with blank last lines": lambda text: (text + "\n \r\n").encode(),
    "without the last line end": lambda text: text.rstrip().encode(),
}
SPOILT = {
    "UTF-16": (lambda text: text.encode("utf-16"), "save it as UTF-8"),
    "Windows-1252": (lambda text: text.encode("cp1252"), "line 2 is not text in UTF-8"),
    "a console's code page": (lambda text: text.encode().decode("cp437").encode(), "`text` differs from `body`"),
    "an edited text": (lambda text: text.replace("Grüße", "Hello").encode(), "in line 2 of"),
}


@pytest.fixture(scope="module")
def served():
    with serving() as served:
        served.call(served.control.nursery.start, served.node.queues.engine.run)
        yield served


@pytest.fixture
def queue(served, cli):
    return lambda *words: cli("--socket", str(served.socket), "queue", *words)


@pytest.fixture
def export(queue):
    queue("create", name := f"old-{next(_numbers)}")
    queue("put", name, "first")
    queue("put", name, "Grüße\r\n", "--key", "müller")
    queue("schedule", "set", name, "leap", "tick", "--cron", "0 0 29 2 *")
    return queue("export", name).out


def imported(queue, file, data):
    """Return the outcome of an import, and what the queue has then."""
    file.write_bytes(data)
    queue("create", name := f"new-{next(_numbers)}")
    done = queue("import", name, str(file))
    return done, [(each["text"], each["key"]) for each in map(json.loads, queue("export", name).out.splitlines())]


@pytest.mark.parametrize("form", SAVED)
def test_a_saved_export_gives_the_same_messages(queue, export, tmp_path, form):
    done, stored = imported(queue, tmp_path / "jobs.ndjson", SAVED[form](export))
    assert (done.code, stored) == (0, [("first", ""), ("Grüße\r\n", "müller"), ("tick", "")])


@pytest.mark.parametrize("form", SPOILT)
def test_an_export_that_would_be_misread_imports_nothing(queue, export, tmp_path, form):
    save, cause = SPOILT[form]
    done, stored = imported(queue, tmp_path / "jobs.ndjson", save(export))
    assert done.code and cause in done.err and stored == []


@pytest.mark.parametrize(("skip", "code"), [(2, 0), (3, 2)])
def test_a_skip_beyond_the_end_is_refused(queue, export, tmp_path, skip, code):
    (file := tmp_path / "jobs.ndjson").write_text(export)
    queue("create", name := f"new-{next(_numbers)}")
    done = queue("import", name, str(file), "--skip", str(skip))
    assert (done.code, "has only 2 messages" in done.err) == (code, bool(code))


def test_an_export_whose_schedule_is_refused_imports_no_message(queue, export, tmp_path):
    lines = list(map(json.loads, export.splitlines()))
    lines[-1]["name"] = "no name of a schedule"
    done, stored = imported(queue, tmp_path / "jobs.ndjson", "\n".join(map(json.dumps, lines)).encode())
    assert done.code and "no name of a schedule" in done.err and stored == []
