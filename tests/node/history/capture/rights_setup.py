"""What `test_rights.py` shares with other tests."""

from dep2p import HistoryGap
from tests.node.history.capture.capture_setup import all_of


async def read_bodies(reader, **start):
    async with reader.subscribe("sensors.>", **start) as messages:
        return [each for each in await all_of(messages, 5) if not isinstance(each, HistoryGap)]
