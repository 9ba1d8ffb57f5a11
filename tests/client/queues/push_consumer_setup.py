"""What `test_push_consumer.py` shares with other tests."""

Fields = dict[str, object]


NUMBERS = ("messages", "bytes", "in_flight", "deferred", "dead", "channel_count", "consumers")
INFO: Fields = {
    **dict.fromkeys(NUMBERS, 0),
    "name": "jobs",
    "is_paused": False,
    "counts": {},
    "options": {},
    "access": {"publish": "members", "consume": "members", "administer": "members"},
    "channels": [],
}
