"""The prefix of a site's topics. The broker holds them as the realm sees them, and clients never see the prefix."""

from functools import lru_cache

from msgspec.structs import replace

from dep2p.protocols.mqtt.fields import Property, encode_property, read_properties
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.topics import SHARE_PREFIX, native_name


class SitePrefix:
    """It is empty or ends with ``/``. Topics that start with ``$`` get none, unless a listener has a part in it."""

    def __init__(self, text: str = "", *, covers_all: bool = False) -> None:
        self.text = text
        self._exempt = "" if covers_all else "$"
        self._encoded = text.encode()
        self._native = native_name(text)

    def mounted(self, mount: str) -> "SitePrefix":
        """Return the prefix for the clients of a listener that adds its own."""
        return SitePrefix(self.text + mount, covers_all=True) if mount else self

    def filter(self, text: str, former: str = "") -> str:
        """Return a client's filter with the prefix, in place of a ``former`` one.

        >>> SitePrefix("farm/").filter("$share/pumps/barn/jobs/#", "barn/")
        '$share/pumps/farm/jobs/#'
        """
        *share, rest = text.split("/", 2) if text.startswith(SHARE_PREFIX) else [text]
        if rest[:1] in self._exempt or len(share) == 1:
            return text
        return "/".join([*share, self.text + rest.removeprefix(former)])

    def name(self, name: str) -> str:
        """Return a native name or pattern with the prefix."""
        return name if name[0] == "$" else self._native + name

    def hides(self, name: str) -> bool:
        """Whether clients have no topic for a native name that their filter ``#`` matches."""
        if not self.text:
            return False
        return self._native in (name, name + ".") or (bool(self._exempt) and name.startswith(self._native + "$"))

    def add(self, message: MqttMessage) -> None:
        """Change a client's message. Raises MqttError."""
        if message.topic[:1] not in self._exempt.encode():
            message.topic = self._encoded + message.topic
        if message.properties:
            message.properties = _with_response_topic(message.properties, "", self.text)

    def removed(self, message: MqttMessage) -> MqttMessage:
        """Return a message as clients get it."""
        properties = message.properties and _with_response_topic(message.properties, self.text, "")
        return replace(message, topic=message.topic.removeprefix(self._encoded) or message.topic, properties=properties)


@lru_cache(maxsize=64)
def _with_response_topic(properties: bytes, old: str, new: str) -> bytes:
    parsed = read_properties(properties)
    topic = parsed.strings.get(Property.RESPONSE_TOPIC)
    if not isinstance(topic, str) or topic[0] == "$" or topic == old:
        return properties
    changed = encode_property(Property.RESPONSE_TOPIC, new + topic.removeprefix(old))
    start = parsed.response_topic_at
    end = start + len(encode_property(Property.RESPONSE_TOPIC, topic))
    return read_properties(properties[:start] + changed + properties[end:]).forwarded  # checks the new size
