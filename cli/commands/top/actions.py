"""The actions of ``dep2p top`` on a row. None of them deletes a message."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from dep2p.cli.framework.names import member_label
from dep2p.client import Client
from dep2p.control.monitor import AnyRow, BacklogRow, ChannelBacklogRow, PeerRow, ReliableMessageRow
from dep2p.types import PeerId


@dataclass(frozen=True, slots=True)
class RowAction:
    """A call, and the words with which the user confirms it."""

    text: str
    call: Callable[[], Awaitable[object]]


def actions_of(client: Client, row: AnyRow) -> dict[str, RowAction]:
    """Return the actions on a row by their verbs."""
    match row:
        case PeerRow():
            return {
                "disconnect": RowAction(
                    f"Disconnect {member_label(row.peer)}", partial(client.disconnect, PeerId(row.peer))
                )
            }
        case BacklogRow(name_note=""):  # a controller would undo the pause of a shard
            queues = client.queues.select(row.realm or None)
            if row.state == "paused":
                text = f"Resume the queue {row.name}, except channels that were paused individually"
                return {"resume": RowAction(text, partial(queues.resume_all, row.name))}
            return {
                "pause": RowAction(f"Pause all channels of the queue {row.name}", partial(queues.pause_all, row.name))
            }
        case ChannelBacklogRow():
            queues, name = client.queues.select(row.realm or None), f"{row.queue}/{row.name}"
            verb, call = ("resume", queues.resume) if row.state == "paused" else ("pause", queues.pause)
            found = {verb: RowAction(f"{verb.title()} the channel {name}", partial(call, row.queue, row.name))}
            if row.dead:
                found["replay"] = RowAction(
                    f"Replay all {row.dead:,} dead letters of {name}", partial(queues.replay_all, row.queue, row.name)
                )
            return found
        case ReliableMessageRow(state="failed" | "expired"):
            twice = ", which may have handled it already" if row.may_have_been_taken else ""
            text = f"Send {row.name} again to {member_label(row.peer)}{twice}"
            return {"replay": RowAction(text, partial(client.outbox.replay, row.message_id, realm=row.realm))}
        case _:
            return {}
