"""A steady reader needs hours for its backlog, as one does that calls a slow service for each message. Pure."""

from tests.simulation.paths import HEALING_S
from tests.simulation.plan import DAY_S

KINDS = (
    *("program", "handler", "group", "durable", "transient", "follower"),
    *("mqtt1", "mqtt2", "shared", "listener", "worker", "session"),
)
_WORK_S, _MESSAGES, _MESSAGE_BYTES = 5.0, 1_440, 600
"""Two hours of work, and four windows of a control link. The half window that earns credit takes over ten minutes."""


def slow_day(draft, kind=None):
    """One reader works through a burst, often beside a quick one, and a daemon may restart meanwhile."""
    if "calm-day" in draft.plan.options:  # `check` rightly reports messages that wait for so long
        return
    # The checker takes the time that a reader spends on rightful repeats for a stall, so the other faults come first.
    draft.drop_steps(("absence",))
    rng = draft.rng
    at_s = draft.moment_s() + max((each.at_s + each.lasts_s for each in draft.plan.steps), default=0) + HEALING_S
    kind = kind or rng.choice(KINDS)
    sender, reader = _actors(draft, kind)
    draft.alter(reader, work_s=_WORK_S)
    draft.send(sender, at_s, count=_MESSAGES, size=_MESSAGE_BYTES)
    # A restart repeats messages at an MQTT client, and behind a handler's failure (see pinned/unfixed).
    if kind not in ("transient", "session", "handler") and not reader.is_mqtt and rng.random() < 0.4:
        draft.step(at_s + rng.uniform(600, 3_600), "stop", rng.choice([sender.machine, reader.machine]), 4)
    draft.send(sender, at_s + _MESSAGES * _WORK_S + 60, count=1)


def _actors(draft, kind):
    source, target = draft.machines(2)
    if kind == "listener":
        sender = draft.sender("send", source, draft.channel("direct"), peer=target, ttl_s=30 * DAY_S)
    elif kind == "worker":
        sender = draft.sender("put", source, draft.channel("queue"), peer=draft.rng.choice([source, target]))
    elif kind == "session":
        sender = draft.sender("push", source, draft.channel("session"), peer=source)
    else:
        sender = draft.publisher(source)
    if kind == "follower" and any(each.kind == kind for each in draft.plan.readers):  # a plan has one such channel
        kind = "durable"
    if kind in ("durable", "follower"):
        draft.reader("capture", draft.rng.choice([source, target]), sender)
    elif kind in ("program", "mqtt1", "mqtt2", "transient") and draft.rng.random() < 0.7:
        draft.reader("program", target, sender)  # it confirms the messages, so only the slow reader's node has them
    if kind == "handler":
        return sender, draft.reader("program", target, sender, is_raising=True)
    return sender, draft.reader(kind, draft.new_machine() if kind == "transient" else target, sender)
