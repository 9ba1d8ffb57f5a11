"""What the users of a run did and saw."""

import hashlib
import math
from typing import NamedTuple

import trio
from msgspec import Struct

from tests.simulation.plan import Step

EXITED = "it has exited cleanly"
"""A reason of ``interrupted``."""
BY_OLD_PROCESS = "by its old process"
"""The detail of ``got`` during an overlapping deploy."""


class Event(NamedTuple):
    """Senders note ``tried``, ``accepted``, ``refused``, ``resent``, ``receipts`` and ``receipt``. Readers note
    ``subscribed``, ``got``, ``rejected``, ``gap``, ``reset`` and ``interrupted``. A roaming MQTT client notes
    ``connected``, with the site. The operator notes the rest."""

    at_s: float
    who: str | int
    """An actor's name or a machine's number."""
    what: str
    message: tuple[str, int] | None = None
    """Its sender and number."""
    detail: object = ""

    def __str__(self):
        message = "{}#{}".format(*self.message) if self.message else ""
        return f"{self.at_s:10.4f} {self.who} {self.what} {message} {self.detail}".rstrip()


class Fault(Struct):
    """A step, and when it really took effect."""

    step: Step
    began_s: float
    ended_s: float = math.inf
    took_effect: bool = True
    """False if it found nothing to act on."""


class History:
    def __init__(self, plan, echo=None):
        self.plan = plan
        self.events: list[Event] = []
        self.faults: list[Fault] = []
        self.reached_bounds = set()
        self.machine_of = {}
        """By peer id."""
        self.folder = None
        """The folder of the machines. Its name differs between runs, so texts leave it out."""
        self._echo = echo

    def note(self, who, what, message=None, detail=""):
        self.events.append(Event(trio.current_time(), who, what, message, detail))
        if self._echo:
            self._echo(self.events[-1])

    def digest(self):
        return hashlib.sha256(repr(self.events).replace(str(self.folder), "").encode()).hexdigest()[:32]


def body_of(message, size):
    """The padding does not compress, and lets a reader tell a damaged body."""
    head = b"%s %d %d " % (message[0].encode(), message[1], size)
    return head + hashlib.shake_128(head).digest(size)


def message_in(body):
    """Return None for an empty body, which removes a retained value."""
    if not body:
        return None
    try:
        sender, number, size, _ = body.split(b" ", 3)
        message = sender.decode(), int(number)
        return message if body == body_of(message, int(size)) else ("damaged", 0)
    except ValueError:
        return "damaged", 0


class DatabaseDownError(Exception):
    """What a plan makes a handler raise. Its program logs it, which is no fault of the product."""
