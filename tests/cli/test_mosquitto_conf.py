"""`dep2p mqtt import` carries a line over or names it, and opens no listener wider than it was."""

import tomllib

import pytest

from dep2p.cli.commands.mosquitto_conf import import_mosquitto
from dep2p.config.mqtt import MqttConfig
from dep2p.errors import ConfigError
from tests.docs.howto.pages import HOWTO

TLS = "listener 8883\ncertfile /c\nkeyfile /k\ncafile /ca\nrequire_certificate true\n"


@pytest.mark.parametrize(
    ("text", "settings", "named"),
    [
        ("persistence true", {"listen": "127.0.0.1:1883", "auth": None}, [1]),
        ("listener 1 ::1\nlistener 2", {"listen": "[::1]:1", "auth": "always"}, [2]),
        ("port 7\npassword_file /a b", {"listen": "0.0.0.0:7", "allow_plain": True, "password_file": "/a b"}, []),
        (TLS + "use_identity_as_username true", {"tls_client_ca_file": "/ca", "tls_client_is_user": True}, []),
        (TLS + "crlfile /r", {"tls": None}, [1, 2, 3, 4, 5, 6]),
        (f"per_listener_settings true\n{TLS}listener 1\nallow_anonymous true", {"allow_anonymous": None}, [7, 8]),
        ("persistent_client_expiration 2d\nmax_connections -1", {"session_expiry_max_s": 172_800}, [2]),
        (
            'connection c\naddress cloud\ntopic a/# both 1 "" p/\ntopic b in\nremote_password hunter2\nconnection d',
            {"bridge": "cloud:1883", "bridge_in": ["a/#"], "bridge_prefix": "p/", "bridge_tls": False},
            [4, 5, 6],
        ),
    ],
)
def test_each_line_is_carried_over_or_named(tmp_path, text, settings, named):
    (tmp_path / "site.conf").write_text(text)
    (tmp_path / "main").write_text(f"include_dir {tmp_path}")
    found = import_mosquitto(tmp_path / "main")
    printed = tomllib.loads(found.as_toml())["mqtt"]
    assert set(printed) <= set(MqttConfig.__slots__)
    assert {key: printed.get(key) for key in settings} == settings
    assert [int(each.split(":")[1]) for each in found.remarks] == named
    assert "hunter2" not in repr(found)


@pytest.mark.parametrize("text", ["allow_anonymous yes", "password_file", "[mqtt]", "user:$7$101$hash"])
def test_a_line_that_mosquitto_would_refuse_is_an_error(tmp_path, text):
    (tmp_path / "main").write_text(text)
    with pytest.raises(ConfigError, match="main:1"):
        import_mosquitto(tmp_path / "main")


def test_the_command_prints_the_section_of_the_howto(cli, tmp_path):
    (tmp_path / "main").write_text("listener 1883\npassword_file /etc/mosquitto/passwd\nacl_file /etc/mosquitto/acl")
    printed = cli("mqtt", "import", str(tmp_path / "main")).out
    assert f"```toml\n{printed}```" in (HOWTO / "mosquitto.md").read_text()


def test_a_mount_point_is_referred_to_the_prefix(tmp_path):
    (tmp_path / "main").write_text("listener 1883\nmount_point south/")
    found = import_mosquitto(tmp_path / "main")
    assert "listen" not in found.settings
    assert "set prefix instead" in found.remarks[-1]


@pytest.mark.parametrize(
    ("line", "kept"),
    [
        ("use_username_as_clientid false", {"listen", "websocket"}),
        ("log_dest stdout\nmax_inflight_messages 5\nsocket_domain ipv4", {"listen", "websocket"}),
        ("connection c\ntry_private false\ncleansession true", {"listen", "websocket"}),
        ("use_username_as_clientid true", {"websocket"}),
        ("socket_domain ipv6", {"websocket"}),
        ("protocol http_api", {"websocket"}),
        ("use_identity_as_username true", {"websocket"}),
        ("require_certificate true", {"websocket"}),
        ("listener_allow_anonymous false", {"listen"}),
        ("per_listener_settings true\nplugin /acl.so", {"websocket"}),
        ("per_listener_settings true\nglobal_plugin /acl.so", set()),
        ("plugin /acl.so", set()),
        ("clientid_prefixes secure-", set()),
        ("option_of_a_later_mosquitto false", set()),
    ],
)
def test_only_harmless_options_leave_a_listener_open(tmp_path, line, kept):
    (tmp_path / "main").write_text(f"allow_anonymous true\nlistener 1\n{line}\nlistener 2\nprotocol websockets")
    found = import_mosquitto(tmp_path / "main")
    assert found.settings.keys() & {"listen", "websocket"} == kept
    assert any("listener is left out" in each for each in found.remarks) == (len(kept) < 2)


@pytest.mark.parametrize("line", ["plugin /acl.so", "use_username_as_clientid true"])
def test_the_default_listener_is_left_out_too(tmp_path, line):
    (tmp_path / "main").write_text(line)
    found = import_mosquitto(tmp_path / "main")
    assert "listen" not in found.settings
    assert f"more open without {line.split()[0]}" in found.remarks[0]
