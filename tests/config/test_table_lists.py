"""Settings that are lists of tables."""

import json

import pytest

from dep2p.config.loader import load_config
from dep2p.errors import ConfigError

LISTENER = '[[mqtt.listeners]]\nname = "a"\naddress = "127.0.0.1:1"\n'
BRIDGE = '[[mqtt.bridges]]\nname = "b"\naddress = "127.0.0.1:2"\ntopics = [{filter = "#"}]\n'


def loaded(tmp_path, text):
    (tmp_path / "file").write_text(text)
    return load_config(config_file=tmp_path / "file")


def test_tables_are_the_same_from_a_file_a_flag_and_what_is_shown(tmp_path):
    config = loaded(tmp_path, LISTENER + BRIDGE)
    assert loaded(tmp_path, config.to_toml()).mqtt == config.mqtt
    assert json.loads(json.dumps(config.as_dict()))["mqtt"]["bridges"][0]["topics"][0]["filter"] == "#"
    flags = {"mqtt.listeners": '[{name = "a", address = "127.0.0.1:1"}]', "node.data_dir": "/nonexistent"}
    assert load_config(flags=flags).mqtt.listeners == config.mqtt.listeners


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (LISTENER + "acl = 1", 'did you mean "acl_file"'),
        (LISTENER + 'tls = "yes"', "table 1: tls: .* not true or false"),
        (LISTENER * 2, "two tables"),
        (LISTENER.replace('"a"', '"a:b"'), "no name"),
        (LISTENER.replace(":1", ""), "HOST:PORT"),
        ('[[mqtt.listeners]]\nname = "a"', "needs the key address"),
        ('[mqtt.listeners]\nname = "a"', "not a list of tables"),
        (LISTENER + BRIDGE.replace('{filter = "#"}', '"#"'), "not a table"),
        (BRIDGE, "needs a listener"),
    ],
)
def test_a_wrong_table_is_refused_with_its_cause(tmp_path, text, cause):
    with pytest.raises(ConfigError, match=cause):
        loaded(tmp_path, text)
