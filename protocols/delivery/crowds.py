"""Decides which of a message's offline subscribers get a copy of their own, and which share one. Pure.

A copy of its own gives a subscriber its own receipt, and lets a holder keep the message for it. But each costs the
publisher a write, so a *crowd* shares one copy.
"""

from collections.abc import Container
from typing import Final

from msgspec import Struct

from dep2p.protocols.delivery.addressing import Addressees
from dep2p.types import PeerId

OWN_COPIES_MAX: Final = 8
OWN_COPIES_OF_DEVICE_MAX: Final = 64
"""A device may never be awake together with its subscribers, so it pays for more copies that its hub can hold."""


class OfflineCopies(Struct, frozen=True):
    """What a message's offline subscribers get."""

    sleepers: list[PeerId]
    """Those that are long away, and get a copy of their own for a holder."""
    sharing: list[PeerId]
    """Those that share one copy."""
    awaited: list[PeerId]
    """The ``sharing`` that have just left, and for which the publisher gets one receipt."""
    lapsed: list[PeerId]
    """Those that get no copy, and whose gaps are counted together."""


def offline_copies(
    found: Addressees, offline: Container[PeerId], sharing: Container[PeerId], *, is_device: bool
) -> OfflineCopies:
    """Place a message's offline subscribers.

    ``offline`` has those that may share a copy. A member in ``sharing`` goes on doing so until it returns, because a
    copy of its own would have to come after a copy of its whole share.
    """
    closing = set(found.closing)
    recent = [each for each in found.plain if each in offline and each not in closing]
    most = OWN_COPIES_OF_DEVICE_MAX if is_device else OWN_COPIES_MAX
    is_crowd = len(recent) + len(found.long_absent) > most
    awaited = [each for each in recent if is_crowd or each in sharing]
    sleepers = [each for each in found.long_absent if is_device and not is_crowd and each not in sharing]
    long_absent = [each for each in found.long_absent if each not in sleepers]
    lapsed = [each for each in found.lapsed if each in offline and each not in found.unserved]
    lapsed = [each for each in lapsed if len(lapsed) > OWN_COPIES_MAX or each in sharing]
    return OfflineCopies(sleepers, [*awaited, *long_absent], awaited, lapsed)
