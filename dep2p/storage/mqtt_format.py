"""The version of the records in a store of MQTT sessions."""

from typing import Final

import msgspec

from dep2p.base.files.formats import MQTT_SESSIONS

FORMAT_KEY: Final = "format"


class MqttRecordFormat(msgspec.Struct):
    """The version of the records. The file's own version describes only the tables that hold them."""

    version: int
    oldest_reader: str | None = None


def checked_version(place: object, records: dict[str, bytes]) -> int:
    """Return the version that the records state, or 0. Raises LaterReleaseError, ``DecodeError``."""
    if FORMAT_KEY not in records:
        return 0
    stated = msgspec.msgpack.decode(records[FORMAT_KEY], type=MqttRecordFormat)
    MQTT_SESSIONS.check(place, stated.version, stated.oldest_reader)
    return stated.version
