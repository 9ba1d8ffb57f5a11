"""The check of a message's deadline, which is the end of the ``ttl_s`` that its sender chose.

A deadline is a field ``late_at_s``: a time on this machine's `boot_s`, or None without one. It is checked only where a
message passes to a program, before a handler's call and before a loop's item. Every other part only carries it.
"""

from dep2p.base.system.clocks import boot_s


class LateMessageError(Exception):
    """Takes the place of a handler's call. Programs never see it, so no handler's failure can pass for it."""


def is_late(late_at_s: float | None) -> bool:
    """Whether no program may begin a message with this deadline any more."""
    return late_at_s is not None and boot_s() >= late_at_s
