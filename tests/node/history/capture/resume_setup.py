"""What `test_resume.py` shares with other tests."""

import pytest

from tests.node.history.capture.repair_setup import network as network

STARTS = pytest.mark.parametrize("start", [{"durable": "page"}, {"last": True}, {"since_s": 20}], ids=str)
