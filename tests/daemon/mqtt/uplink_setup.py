"""What `test_uplink.py` shares with other tests."""

import random
from contextlib import contextmanager
from unittest import mock

IMAGE = random.Random(1).randbytes(100_000)


@contextmanager
def images_crossing(network, count):
    with mock.patch.object(network, "post", wraps=network.post) as post:
        yield
    assert round(sum(sum(call.args[3:]) for call in post.call_args_list) / len(IMAGE)) == count
