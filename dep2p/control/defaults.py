"""Defaults of calls that the help of the command line shows. It imports no struct, so that help loads fast."""

from typing import Final

NETCHECK_TIMEOUT_S: Final = 5.0
"""The default timeout, in seconds, of each step of a check at one member."""
SEND_TIMEOUT_S: Final = 60.0
"""The default time, in seconds, that the sender of a file waits without progress."""
