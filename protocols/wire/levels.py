"""The wire level: one number that says what a peer, a broker, a daemon or a client understands (docs/spec/README.md).

Both ends of a link offer their level. A release that adds to the wire raises `WIRE_LEVEL`, and names each addition in
the table below. Code compares the other end's level with such a name, and never reads a release's version. When
`OLDEST_WIRE_LEVEL` reaches the level of a name, delete the name, and the code that served the older form.
"""

from typing import Final

WIRE_LEVEL: Final = 17
"""What this release speaks."""
OLDEST_WIRE_LEVEL: Final = 16
"""That of `dep2p._version.OLDEST_RELEASE`. Anything older is refused."""

# The table: each name is the level from which the other end understands it.

OUTCOME_CODES: Final = 17
"""The rejections in an ACK of reliable delivery have codes."""
RESULT_PIECES: Final = 17
"""A SETTLE may carry the result of a job in pieces."""
ROW_FLAGS: Final = 17
"""The row of a closed reader has the fields ``is_restarting`` and ``is_late``."""
BARE_SUBSCRIBED: Final = 17
"""A consumer sends counts and the values of jobs without a marker byte in SUBSCRIBED."""
DEADLINES: Final = 17
"""Links carry readings of a clock and the deadlines of messages: the frames CLOCK and DEADLINES."""
FILE_BLOCKS: Final = 17
"""The sender of a file lists its blocks on request, and offers its checksum after the verdict ``exists``."""
FOLDER_LINKS: Final = 17
"""The receiver of a folder takes an ENTRY that is a link."""
SPARE_KEEPERS: Final = 17
"""A keeper of retained values that serves no MQTT also announces the name ``spare``. Older members ignore it."""
CONFIRMED_VALUES: Final = 17
"""A daemon's ``caught_up`` says whether retained values are confirmed, its gaps have ``is_sealed``, and a
subscription to such values takes ``keep``."""
