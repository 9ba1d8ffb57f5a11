"""What `test_render.py` shares with other tests."""

import io


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True
