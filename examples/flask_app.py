"""A Flask app around a blocking client: notes that are on the daemon's disk when the browser has its answer.

    gunicorn --chdir examples --preload --workers 2 --threads 4 flask_app:app
    curl -d 'text=buy milk' localhost:8000/notes
    curl localhost:8000/notes
    flask --app examples/flask_app work    # moves the notes into notes.db

It needs `pip install flask gunicorn`. The app starts before its daemon, and outlives it: meanwhile it answers 503.
"""

import os
import sqlite3
import sys

from flask import Flask, g, request
from flask.typing import ResponseReturnValue

from dep2p.sync import Client, DaemonUnreachableError, QueueNotFoundError, ReceivedMessage, add_handler_hook

app = Flask(__name__)
client = Client(call_reconnect_s=2)  # made at import; each forked worker gets its own connection
notes = client.queues.queue("notes")


@app.errorhandler(DaemonUnreachableError)
def answer_503(error: DaemonUnreachableError) -> ResponseReturnValue:
    """Say that a later try may succeed. A note that was not confirmed may be there all the same."""
    return {"detail": str(error)}, 503, {"retry-after": "1"}


@app.post("/notes")
def add_note() -> ResponseReturnValue:
    """Store a note. It is on disk when this answers."""
    text = request.form.get("text", "")
    if not 1 <= len(text) <= 1_000:
        return {"detail": "the field text must have 1 to 1,000 characters"}, 400
    try:
        note_id = notes.publish(text)
    except QueueNotFoundError:  # the very first note
        note_id = client.queues.create(notes.name).publish(text)
    return {"id": note_id, "text": text, "worker": os.getpid()}, 201


@app.get("/notes")
def list_notes() -> ResponseReturnValue:
    """List the ten oldest notes, without taking them."""
    try:
        found = client.queues.peek(notes.name, count=10)
    except QueueNotFoundError:
        return []
    return [{"id": each.id, "text": each.body.decode()} for each in found]


def database() -> sqlite3.Connection:
    """Return the connection of the current application context."""
    if "database" not in g:
        g.database = sqlite3.connect("notes.db")
        g.database.execute("create table if not exists notes (id primary key, text)")
    connection: sqlite3.Connection = g.database
    return connection


@app.teardown_appcontext
def close_database(_error: BaseException | None) -> None:
    """Close it, which rolls back what a failed job has left."""
    if "database" in g:
        g.pop("database").close()


def archive(note: ReceivedMessage) -> None:
    """Store a note once, even if its job comes again after a crash."""
    database().execute("insert or ignore into notes values (?, ?)", (note.id, note.body.decode()))
    database().commit()


@app.cli.command()
def work() -> None:
    """Archive notes in four threads, until Ctrl-C or SIGTERM."""
    add_handler_hook(lambda call: app.app_context(), only="blocking")  # before the handlers: a context for each job
    with client.queues.create(notes.name).consumer("archive", archive, concurrency=4):
        client.serve()


if __name__ == "__main__":
    sys.exit(__doc__)
