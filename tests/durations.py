"""Keeps each test's last duration in pytest's cache, so that `make test-changed` can start with the cheapest."""

from collections import Counter

_KEY = "dep2p/durations_s"


def known_durations_s(config):
    """Return the seconds of each test that has passed in this checkout, by its id."""
    return config.cache.get(_KEY, {})


def record_durations(config, reports):
    if not hasattr(config, "cache"):  # -p no:cacheprovider
        return
    durations_s = Counter()
    for each in reports:
        if "long" not in each.keywords:
            durations_s[each.nodeid] += each.duration
    config.cache.set(_KEY, known_durations_s(config) | durations_s)
