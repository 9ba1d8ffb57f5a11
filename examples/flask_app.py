"""A Flask app around a blocking client: notes that are on the daemon's disk when the browser has its answer.

    gunicorn --chdir examples --preload --workers 2 --threads 4 flask_app:app
    curl -d 'text=buy milk' localhost:8000/notes
    curl localhost:8000/notes

It needs `pip install flask gunicorn`. The app starts before its daemon, and outlives it: meanwhile it answers 503.
"""

import os
import sys

from flask import Flask, request
from flask.typing import ResponseReturnValue

from dep2p.sync import Client, DaemonUnreachableError, QueueNotFoundError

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


if __name__ == "__main__":
    sys.exit(__doc__)
