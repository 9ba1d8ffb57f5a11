"""The followers' reports, as a sharer, a follower or an operator reads them."""

from collections.abc import Iterable, Sequence

from dep2p.base.encoding.bodies import decode_body
from dep2p.calls.state.folders.types import FolderAccess, FolderStatus, FollowerStatus
from dep2p.errors import InvalidBodyError
from dep2p.protocols.messaging.folder_versions import FollowerReport, SharedVersion, id_of
from dep2p.topic_types import TopicMessage


def followers_in(access: FolderAccess, messages: Iterable[TopicMessage], version: str | None) -> list[FollowerStatus]:
    """Return the reports among a folder's values. ``version`` is the id that a follower should have."""
    return _reports(access.below("members."), messages, version)


def _reports(prefix: str, messages: Iterable[TopicMessage], version: str | None) -> list[FollowerStatus]:
    found: list[FollowerStatus] = []
    for each in messages:
        if each.topic.startswith(prefix):
            try:
                state = decode_body(each, FollowerReport)
            except InvalidBodyError:
                state = FollowerReport(error="its report cannot be read")
            member, is_behind = each.topic.removeprefix(prefix), state.version != version
            found.append(
                FollowerStatus(
                    member, each.sender, state.version, state.since_s, state.error, state.is_following, is_behind
                )
            )
    return found


async def read_status(access: FolderAccess) -> FolderStatus:
    """See `Client.folder_status`."""
    found = await access.values.read(access.below(">"))
    return status_in(access.below(""), found, is_current=found.is_confirmed)


def status_in(prefix: str, found: Sequence[TopicMessage], *, is_current: bool) -> FolderStatus:
    """Return the status in the values of a folder, whose topics begin with ``prefix``. Raises InvalidBodyError."""
    shared = (decode_body(each, SharedVersion) for each in found if each.topic == f"{prefix}version")
    version = next((id_of(each.digest) for each in shared), None)
    return FolderStatus(version, tuple(_reports(f"{prefix}members.", found, version)), is_current)
