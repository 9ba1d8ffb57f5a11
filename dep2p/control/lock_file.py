"""The content of a data directory's lock: the holder's process id, and a mark for an embedded node."""

from typing import Final

EMBEDDED_MARK: Final = "embedded"
