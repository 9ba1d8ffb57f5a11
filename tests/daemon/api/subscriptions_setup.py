"""What `test_subscriptions.py` shares with other tests."""

import json
import struct
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any

from tests.daemon.api.harness import Served


@contextmanager
def lines(served: Served, method: str, url: str, **options: Any) -> Generator[Iterator[dict[str, Any]]]:
    with served.http.stream(method, url, **options) as answer:
        assert answer.status_code == 200, answer.read()
        assert answer.headers["content-type"] == "application/x-ndjson"
        yield (json.loads(line) for line in answer.iter_lines() if line)


def framed(*items: bytes) -> bytes:
    return b"".join(struct.pack(">I", len(item)) + item for item in items)
