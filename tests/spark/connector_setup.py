"""What `test_connector.py` shares with other tests."""

import json

from tests.spark.queue_hub import rows_of


def numbers(rows):
    return [int(row["value"]) for row in rows]


def step(stream, start, rows_max=None):
    end = json.loads(json.dumps(stream.next_offset(start, rows_max)))
    return end, numbers(rows_of(stream.options, stream.slices(start, end)))
