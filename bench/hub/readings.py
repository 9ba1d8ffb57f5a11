"""The readings of the fleet."""

from random import Random
from typing import Final

QUEUE: Final = "readings"
REALM: Final = "farm"
SENSORS: Final = ("temp", "pump", "door", "meter")
_STATES: Final = (b"running", b"running", b"idle", b"starting", b"service due")


def reading(rng: Random, at_s: float) -> bytes:
    """Return about 100 bytes of JSON, in which every value varies."""
    values = (
        at_s,
        rng.gauss(21, 2),
        rng.uniform(30, 70),
        rng.uniform(3, 4.2),
        rng.uniform(-110, -40),
        rng.choice(_STATES),
    )
    return b'{"at": %.3f, "celsius": %.2f, "humidity": %.1f, "volts": %.2f, "rssi": %d, "state": "%b"}' % values
