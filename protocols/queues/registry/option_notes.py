"""Reads and writes which options a queue was given, where its definition has only those in force. Pure.

That is version 1 of a definition, with a note for the list ``chosen`` (see `dep2p.protocols.queues.chosen_options`).
Releases up to 0.15.0 stored it, and a moving shard travels in it.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from dep2p.protocols.queues.chosen_options import chosen_in, given_in_reply
from dep2p.protocols.queues.options import OptionsInForce, QueueOptions

_CHOSEN_NOTE: Final = "chosen"
"""Has the list, with spaces between the names."""
_RETENTION_NOTE: Final = "usual-retention"
"""Marks a capture whose retention nobody had set. It has ``retention_s``, and counts only while that matches."""
OPTION_NOTES: Final = (_CHOSEN_NOTE, _RETENTION_NOTE)


def given_in_notes(in_force: OptionsInForce, notes: Mapping[str, bytes]) -> QueueOptions:
    """Return the options that a queue was given."""
    given = given_in_reply(in_force, notes.get(_CHOSEN_NOTE, b"").decode("ascii", "replace").split())
    is_marked = notes.get(_RETENTION_NOTE) == b"%d" % in_force.retention_s
    has_other_limit = in_force.retention_items or in_force.retention_bytes
    return replace(given, retention_s=None) if is_marked and not has_other_limit else given


def notes_of_shard(given: QueueOptions) -> dict[str, bytes]:
    """Return the notes from which `given_in_notes` restores the options of a shard, which is never a capture."""
    return {_CHOSEN_NOTE: " ".join(chosen).encode()} if (chosen := chosen_in(given)) else {}
