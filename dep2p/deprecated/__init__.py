"""What earlier releases offered under another name or in another shape. A reader of today's code can ignore it.

Each alias warns and names its successor. None of them appears in the documents, apart from the page on upgrading.
"""

import sys
import warnings


def warn(old: str, successor: str) -> None:
    """Warn that ``old`` is deprecated. The warning points at the nearest caller outside dep2p."""
    frame, level = sys._getframe(), 1  # pyright: ignore[reportPrivateUsage]
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in (
        "dep2p",
        "contextlib",
        "dataclasses",
    ):
        frame, level = frame.f_back, level + 1
    warnings.warn(f"{old} is deprecated: use {successor}", DeprecationWarning, stacklevel=level)
