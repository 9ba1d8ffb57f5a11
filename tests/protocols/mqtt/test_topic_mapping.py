"""Every MQTT topic has one native name and back, and a cover misses nothing."""

from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from dep2p.base.topic_patterns import has_wildcard, matches
from dep2p.daemon.mqtt.cover import covering
from dep2p.protocols.mqtt.topics import mqtt_name, native_name
from dep2p.protocols.rights.right_set import RightKind, RightSet

PIECES = ["/", ".", "*", ">", "%", "25", "2A", "3E", "2B", "23", "00", "%25", "%2A", "%2B", "$", " ", "\n", "é"]
NAMES = st.lists(st.sampled_from("ab"), min_size=1, max_size=3).map(".".join)
PATTERNS = st.sampled_from(
    [".".join([*head, last]) for size in range(3) for head in product("ab*", repeat=size) for last in "ab*>"]
)


@given(st.lists(st.sampled_from(PIECES)).map("".join))
def test_a_topic_comes_back_from_its_native_name(topic):
    assert not has_wildcard(native_name(topic))
    assert mqtt_name(native_name(topic)) == topic


@given(st.lists(st.sampled_from([*PIECES, "+", "#", "\0"])).map("".join).filter(lambda name: not has_wildcard(name)))
def test_a_native_name_comes_back_from_its_topic(name):
    assert not {"+", "#", "\0"} & set(mqtt_name(name))
    assert native_name(mqtt_name(name)) == name


@given(st.lists(PATTERNS, max_size=30), st.lists(PATTERNS, max_size=3), NAMES)
def test_a_cover_has_all_that_is_wanted_and_allowed(wanted, allowed, name):
    rights = RightSet(f"subscribe:{each}" for each in allowed)
    cover = covering(wanted, rights)
    assert all(rights.allows(RightKind.SUBSCRIBE, each) for each in cover)
    if rights.allows(RightKind.SUBSCRIBE, name) and any(matches(each, name) for each in wanted):
        assert any(matches(each, name) for each in cover)
