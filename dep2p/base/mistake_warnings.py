"""Warnings for arguments that are probably mistakes. They are no errors, because a program can work with them."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final
lazy import logging

from dep2p.errors.outside_text import one_line

_UNIX_TIMES_S: Final = (1.5e9, 3e9)
"""The years 2017 to 2065. Programs write 1e9 or a hundred years when they mean "for ever"."""
_CALLBACK_ADVICE: Final = {
    "on_message": 'decorate the handler with @client.on_message("topic")',
    "on_notify": 'decorate the handler with @client.on_notify("name")',
    "on_request": 'decorate the handler with @client.on_request("name")',
    "on_stream": 'decorate the handler with @client.on_stream("name")',
    "on_connect": "add handlers right away, since they resume by themselves after a reconnection",
    "on_disconnect": "a client's watch_feeds(callback) reports the loss of its daemon",
    "on_subscribe": "handlers_ready() waits until the handlers are subscribed",
    "on_publish": "publish() returns its result",
}


@lru_cache(maxsize=256)
def warn_once(text: str, logger: str = "dep2p") -> None:
    """Log a warning, unless this process has logged the same one lately."""
    logging.getLogger(logger).warning("%s", one_line(text))


def warn_of_text_flags(call: str, **flags: object) -> None:
    """Warn of each flag that is a text, such as the "false" of an environment variable."""
    for name, value in flags.items():
        if isinstance(value, str) and value:
            warn_once(f"{call}(): {name}={value[:20]!r} is text, which always counts as True: pass True or False")


def warn_of_unix_time(name: str, seconds: float | None) -> None:
    """Warn of a duration that looks like a point in time."""
    if seconds is not None and _UNIX_TIMES_S[0] < seconds < _UNIX_TIMES_S[1]:
        warn_once(
            f"{name} looks like a Unix time, but is taken as a duration of several decades: pass the seconds between "
            "that time and now, as in abs(time.time() - moment)"
        )


def warn_of_assigned_callback(attribute: str) -> None:
    """Warn of an assignment such as ``client.on_message = handle``, which is how paho takes its callbacks."""
    if advice := _CALLBACK_ADVICE.get(attribute):
        warn_once(f"assigning to {attribute} registers no callback: {advice}")


def listed(name: str, texts: Sequence[str]) -> tuple[str, ...]:
    """Return the items of a list. A single text counts as one item, with a warning, and not as its characters."""
    if isinstance(texts, str) and texts:
        warn_once(f"{name} takes a list, so a single text counts as its only item: write [value]")
        return (texts,)
    return tuple(texts)
