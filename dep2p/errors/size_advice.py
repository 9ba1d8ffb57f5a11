"""The step that raises a size limit, for the text of a MessageTooLargeError.

A receipt carries only 255 bytes of such a text, so the sentences are short.
"""

from typing import Final

_MIB: Final = 1 << 20
_ENVELOPE_BYTES: Final = 65_536
"""Room for the topic, headers and signature, so that the advised size also passes the limits that count them."""
_REALM_CHARS: Final = 12
"""The start of a realm's id selects it."""
NODE_LIMIT: Final = "[limits] message_bytes_max"
"""In each refusal for a node's limit, also of earlier releases. An author knows such a refusal by it."""
RAISE_AT_RECEIVER: Final = f"Raise {NODE_LIMIT} on the receiving member too, and restart it"


def _mebibytes_for(size_bytes: int) -> int:
    return -(-(size_bytes + _ENVELOPE_BYTES) // _MIB)


def raise_at_receiver(member: str, bytes_max: int) -> str:
    """Name the member that has refused a message, and its limit."""
    return f"{RAISE_AT_RECEIVER}: {member} has {bytes_max}"


def raise_node_limit(size_bytes: int) -> str:
    """Say how nodes come to take a message of this size."""
    advised = _mebibytes_for(size_bytes) * _MIB
    return (
        f"Raise {NODE_LIMIT} to {advised} on every member and restart it; "
        f"in a program, pass Limits(message_bytes_max={advised})"
    )


def raise_queue_limit(size_bytes: int, queue: str, realm: str) -> str:
    """Say how a queue comes to take a message of this size. ``realm`` is empty for a queue outside realms."""
    where = f" --realm {realm[:_REALM_CHARS]}" if realm else ""
    return (
        f"On its node, run `dep2p queue message-size {queue} {_mebibytes_for(size_bytes)}M{where}` "
        "or call queues.set_message_size"
    )
