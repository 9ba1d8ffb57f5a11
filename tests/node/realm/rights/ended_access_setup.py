"""What `test_ended_access.py` shares with other tests."""

USES = {
    "topic": lambda node, other: node.subscribe("news"),
    "pattern": lambda node, other: node.subscribe("news.*"),
    "service": lambda node, other: node.reply("pay", group="banks"),
    "consumer": lambda node, other: node.queues.at(other).consume("jobs", "c"),
    "ordered consumer": lambda node, other: node.queues.at(other).consume("jobs", "d", exclusive=True),
    "session": lambda node, other: node.sessions.open(other, "held"),
    "requests": lambda node, other: node.reply("ask"),
    "notifies": lambda node, other: node.listen("note"),
    "streams": lambda node, other: node.accept("file"),
    "sessions": lambda node, other: node.sessions.accept("feed"),
}
NEED_A_RIGHT = list(USES)[:6]
