"""What `test_member_events.py` shares with other tests."""

import sys
from collections import Counter
from contextlib import contextmanager


@contextmanager
def lines_by_function():
    counts = Counter()

    def on_line(frame, event, _argument):
        counts[frame.f_code] += event == "line"
        return on_line

    before = sys.gettrace()
    sys.settrace(lambda frame, *_: on_line if "/dep2p/" in frame.f_code.co_filename else None)
    try:
        yield counts
    finally:
        sys.settrace(before)
