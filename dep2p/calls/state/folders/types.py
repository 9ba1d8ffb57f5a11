"""What programs see of a shared folder, and what its parts need of a node."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

from dep2p.calls.state.access import FOLDERS, ValueAccess
from dep2p.types import PeerId


@dataclass(frozen=True, slots=True)
class FolderVersion:
    """A whole version of a shared folder."""

    id: str
    """The same for equal content, on every member. Versions have no order."""
    path: Path
    """Its directory on this machine."""


@dataclass(frozen=True, slots=True)
class FolderProgress:
    """How far a share or a fetch has come."""

    version: str
    """The version's id."""
    done_bytes: int
    """At a follower, the bytes that it has of the version. At the sharer, those that all followers have got from it."""
    size_bytes: int
    """The size of all files; 0 while a follower does not know it."""
    waits_for: str = ""
    """What it waits for, as words for a person; empty while data arrives."""


@dataclass(frozen=True, slots=True)
class FollowerStatus:
    """What a follower has last reported."""

    member: str
    """Its name, or else its peer id."""
    peer: PeerId | None
    """The member that has written the report."""
    version: str | None
    """The id of its version; None if it has none."""
    since_s: float | None
    """When it switched to that version, in seconds since 1970 by its own clock."""
    error: str
    """Why it cannot get or use the shared version; empty without an error."""
    is_following: bool
    """False once it has left its block. One that was killed or is off still counts as following."""
    is_behind: bool
    """Whether it lacks the shared version."""


@dataclass(frozen=True, slots=True)
class FolderStatus:
    """The shared version of a folder, and its followers."""

    version: str | None
    """The id of the version that was shared last; None if there is none."""
    followers: tuple[FollowerStatus, ...]
    """Sorted by member."""
    is_current: bool
    """False if all this comes from the node's own copy, since no other keeper has answered."""


type OnFolderProgress = Callable[[FolderProgress], object]


class BlockStream(Protocol):
    """What a fetch needs of the stream of a node or a client."""

    @property
    def peer(self) -> PeerId: ...
    @property
    def body(self) -> bytes: ...
    async def __aenter__(self) -> object: ...
    async def __aexit__(self, kind: object, error: object, trace: object, /) -> object: ...
    async def receive(self) -> bytes | None: ...
    async def send(self, item: bytes) -> None: ...


class Neighbourhood(NamedTuple):
    """A node's place in its network."""

    own: PeerId
    direct: list[PeerId]
    """The members to which it has a connection without a relay."""
    is_leaf: bool


class FolderAccess(NamedTuple):
    """One shared folder in one realm."""

    name: str
    values: ValueAccess
    stream: Callable[[PeerId, str, bytes], AbstractAsyncContextManager[BlockStream]]
    accept: Callable[[str], AbstractAsyncContextManager[AsyncIterator[BlockStream]]]
    neighbourhood: Callable[[], Awaitable[Neighbourhood]]
    own_name: Callable[[], Awaitable[str]]
    member_named: Callable[[str], Awaitable[str]]

    def below(self, tail: str) -> str:
        """Return the name of one of the folder's topics or streams."""
        return f"{FOLDERS}.{self.name}.{tail}"
