"""Names a topic in the calls of the control API."""

from urllib.parse import quote

from msgspec import Struct


class TopicPlace(Struct, frozen=True, kw_only=True):
    """The network of a topic, and the handle that publishes."""

    topic: str
    realm: str | None
    public: bool
    handle: str | None = None

    @property
    def path(self) -> str:
        """The topic's path in the control API."""
        return f"/v1/topics/{quote(self.topic, safe='')}"

    @property
    def params(self) -> dict[str, str]:
        """The network, as query parameters."""
        params = {} if self.realm is None else {"realm": self.realm}
        params |= {"public": "1"} if self.public else {}
        return params if self.handle is None else params | {"handle": self.handle}
