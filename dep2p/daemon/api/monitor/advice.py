"""The commands that findings advise. Pure.

Each has all arguments that the node knows, so that it runs as shown. A word in capitals is the operator's choice.
"""

import shlex


def command(words: str, *arguments: str, realm: str = "") -> str:
    """Return a command in backticks. ``realm`` is a realm's name; empty for a queue of this machine."""
    return f"`dep2p {words} {shlex.join([*arguments, *(('--realm', realm) if realm else ())])}`"
