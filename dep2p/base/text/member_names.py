"""The form of a member's name, for the ledger, the configuration and commands."""

import re
from typing import Final

_NAME: Final = re.compile(r"[a-z][a-z0-9-]*")
NAME_LENGTH_MAX: Final = 32


def name_hint(text: str) -> str:
    """Return the sentence that ends an error about an unknown peer, if the text could be a member's name."""
    if not is_member_name(text):
        return ""
    return ". Members can also have names, but none has this one: `dep2p realm admit PEER --name NAME` gives one"


def is_member_name(text: object) -> bool:
    """Whether a member can have this name. No name looks like another one, or like a whole peer id."""
    return (
        isinstance(text, str) and len(text) <= NAME_LENGTH_MAX and _NAME.fullmatch(text) is not None and text != "self"
    )


def check_member_name(name: str) -> None:
    """Raises ``ValueError`` unless the text is a member name, or empty."""
    if name and not is_member_name(name):
        raise ValueError(
            f"{name[:80]!r} is not a valid member name: write a lower-case letter, then up to 31 such letters, digits "
            "and hyphens; 'self' is reserved"
        )


def member_name_from(host_name: str) -> str:
    """Return the member name that is closest to a host name: ``Sensor_7.lan`` gives ``sensor-7``."""
    name = "-".join(re.findall(r"[a-z0-9]+", host_name.partition(".")[0].lower()))[:NAME_LENGTH_MAX]
    return (name if is_member_name(name) else f"node-{name}")[:NAME_LENGTH_MAX].rstrip("-")
