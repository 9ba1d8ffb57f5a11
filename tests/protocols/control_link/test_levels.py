"""Each end of a control link learns the other's wire level."""

import pytest
from msgspec import msgpack, structs

from dep2p.control.errors import error_from_problem
from dep2p.errors import ConfigError
from dep2p.protocols.control_link.caller import LinkCaller
from dep2p.protocols.control_link.opening import level_in, upgrade_request
from dep2p.protocols.wire.levels import WIRE_LEVEL
from tests.protocols.control_link.caller_setup import WELCOME, answer


def welcomed(version, level):
    caller = LinkCaller(b"", 5.0, error_from_problem)
    welcome = structs.replace(WELCOME, version=version, level=level)
    caller.feed(b"HTTP/1.1 101 \r\n\r\n" + answer(0, msgpack.encode(welcome), 0))
    return caller


@pytest.mark.parametrize(("version", "offered", "level"), [("0.16.0", None, 16), ("0.1.0", 17, 17), ("1.0.0", 23, 23)])
def test_a_client_knows_the_level_of_its_daemon(version, offered, level):
    caller = welcomed(version, offered)
    assert (caller.level, caller.error) == (level, None)


@pytest.mark.parametrize(("version", "offered"), [("0.15.0", None), ("0.17.0", 15)])
def test_a_client_refuses_a_daemon_below_the_oldest_level(version, offered):
    error = welcomed(version, offered).error
    assert isinstance(error, ConfigError) and "upgrade it" in str(error)


def test_a_client_offers_its_level():
    assert f"\r\ndep2p-level: {WIRE_LEVEL}\r\n".encode() in upgrade_request([])


def test_a_malformed_level_counts_as_none():
    assert [level_in(each) for each in ("17", "", None, "-1", "1e9", "9" * 5_000)] == [17, *[None] * 5]
