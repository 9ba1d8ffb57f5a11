"""Translates the topic filters in the settings of [mqtt] into native names and patterns.

Users write MQTT filters such as ``camera/#``. The rest of the node uses *native* names, such as ``camera.>``, which
have dots between their levels and start with the site's ``prefix``. A *site* is one daemon with its MQTT clients. One
filter can need several native names, because ``camera/#`` also matches ``camera`` itself.

Two lists come from the settings. *Confined* topics stay at this site, and do not travel through the realm. *Retained*
topics are those whose retained values a leaf keeps even if none of its clients subscribes to them.
"""

from dep2p.config.mqtt import MqttConfig
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.topics import parse_filter


def confined_names(config: MqttConfig) -> list[str]:
    """Return the native names and patterns of local_topics, and of what a site's own bridges publish.

    The other broker is the one route of those topics to and from other sites. Raises ConfigError.
    """
    texts = list(config.local_topics)
    for bridge in [each for each in config.bridges if each.scope == "site"]:
        texts += [each.local_prefix + each.filter for each in bridge.topics if each.direction != "out"]
        if bridge.state_topic and not bridge.state_topic.startswith("$SYS/"):
            texts.append(bridge.state_topic)
    return _native_names(texts, config.prefix, "local_topics")


def retained_names(config: MqttConfig) -> list[str]:
    """Return the native names and patterns of retained_topics. Raises ConfigError."""
    names = _native_names(list(config.retained_topics), config.prefix, "retained_topics")
    return [">"] if "#" in config.retained_topics else names  # programs also read values outside the prefix


def _native_names(texts: list[str], prefix: str, setting: str) -> list[str]:
    names: list[str] = []
    for text in texts:
        try:
            parsed = parse_filter(text)
        except MqttError as error:
            raise ConfigError(f'[mqtt] {setting}: {text!r}: {error}. Write it like "camera/#".') from None
        if parsed.is_shared:
            raise ConfigError(f"[mqtt] {setting}: {text!r} is a shared subscription. Give only its filter.")
        names += map(SitePrefix(prefix).name, parsed.names)
    return names
