"""The retained values and shared folders of a realm, as the dashboard lists them. Times are Unix seconds."""

from dep2p.control.reply import Reply


class ListedValue(Reply, frozen=True, kw_only=True):
    """A retained value."""

    topic: str
    mqtt_name: str
    """The topic as MQTT spells it, if the daemon has a listener."""
    sender: str | None
    written_s: float | None
    """By its writer's clock."""
    expires_s: float | None
    size_bytes: int
    data: bytes
    """The first 256 bytes."""
    content_type: str


class ListedFollower(Reply, frozen=True, kw_only=True):
    """The last report of a follower of a shared folder."""

    member: str
    peer: str | None
    version: str | None
    since_s: float | None
    error: str
    is_following: bool
    is_behind: bool


class ListedFolder(Reply, frozen=True, kw_only=True):
    """A shared folder."""

    name: str
    version: str | None
    """None if none was shared."""
    followers: tuple[ListedFollower, ...]


class ValueListing(Reply, frozen=True, kw_only=True):
    """GET /v1/monitor/values."""

    pattern: str
    """What was read, with dots and the wildcards * and >."""
    values: tuple[ListedValue, ...]
    """Up to 10,000, sorted by topic."""
    total: int
    read_bytes: int
    """The size of all bodies that were read."""
    unreadable: int
    """The values that are left out because they are sealed for other roles, or fail a check."""
    is_confirmed: bool
    """False if they may be old: they come from this node's copy, and no other keeper has answered."""
    folders: tuple[ListedFolder, ...]
    """If the pattern includes `folders.>`, whose topics are then not among the values."""
