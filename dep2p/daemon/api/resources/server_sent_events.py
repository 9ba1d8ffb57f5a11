"""The wire format of Server-Sent Events (WHATWG HTML, 9.2)."""

from contextlib import suppress
from typing import Final

from msgspec import Struct

from dep2p.control.encoding import LineFormat, encode_line, fields_of
from dep2p.control.replies import ResumeLine, TopicLine


def event(line: Struct | dict[str, object], *, kind: str = "", event_id: str = "") -> bytes:
    """Return an event whose data is JSON."""
    before, after = kind and f"event: {kind}\n", event_id and f"id: {event_id}\n"
    return b"%bdata: %b%b\n" % (before.encode(), encode_line(line), after.encode())


def topic_event(line: Struct | dict[str, object], event_id: str = "") -> bytes:
    """Return a line of a subscription as an event."""
    if isinstance(line, ResumeLine):
        return f"id: {line.resume}\n\n".encode()  # a browser notes the id, and shows the page no event
    if not isinstance(line, TopicLine):
        return event(line, kind="notice")
    fields = fields_of(line) | {"encoding": "base64"}
    with suppress(UnicodeDecodeError):
        fields |= {"data": line.data.decode(), "encoding": "utf-8"}
    return event(fields, event_id=event_id)


JSON_EVENTS: Final = LineFormat("text/event-stream", event)
TOPIC_EVENTS: Final = LineFormat(JSON_EVENTS.content_type, topic_event)
