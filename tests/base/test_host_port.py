"""The one parser of HOST:PORT."""

import pytest

from dep2p.base.text.host_port import join_host_port, split_host_port


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("Hub.example:4780", ("Hub.example", 4780)),
        ("[::1]:0", ("::1", 0)),
        ("::1:4780", ("::1", 4780)),
        ("[::1]", ("::1", None)),
        ("hub", ("hub", None)),
        ("hub:65536", ("hub:65536", None)),
        ("hub:\u0663", ("hub:\u0663", None)),
    ],
)
def test_an_address_is_split(text, parts):
    assert split_host_port(text) == parts


def test_an_ipv6_address_gets_brackets():
    assert [join_host_port(host, 1) for host in ("::1", "hub")] == ["[::1]:1", "hub:1"]
