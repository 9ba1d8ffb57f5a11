"""Settings as people write them mean the same in the file, the environment and flags."""

import pytest

from dep2p.config.loader import KEYS, env_name, load_config
from dep2p.errors import ConfigError


def sources(path, text, tmp_path):
    section, name = path.split(".")
    file = tmp_path / "given.toml"
    file.write_text(f'[{section}]\n{name} = "{text}"\n')
    return [{"config_file": file}, {"environ": {env_name(KEYS[section][name]): text}}, {"flags": {path: text}}]


def load(tmp_path, flags=(), environ=(), config_file=None):
    flags = {"node.data_dir": str(tmp_path), **dict(flags)}
    return load_config(flags=flags, environ=dict(environ), config_file=config_file)


@pytest.mark.parametrize(
    ("path", "text", "value"),
    [
        ("log.level", "INFO", "info"),
        ("log.level", "Warn", "warning"),
        ("log.format", "JSON", "json"),
        ("limits.message_bytes_max", "2MiB", 2_097_152),
        ("limits.message_bytes_max", "1.5 mb", 1_572_864),
        ("limits.memory_bytes_per_peer_max", "1G", 1 << 30),
        ("queues.bytes_max", "1_000_000", 1_000_000),
        ("limits.delivery_age_max_s", "1h", 3_600.0),
        ("limits.delivery_age_max_s", "1h 30min", 5_400.0),
        ("limits.request_timeout_s", "500ms", 0.5),
        ("dashboard.login_ttl_s", "7 days", 604_800.0),
    ],
)
def test_a_form_gives_the_clean_value(path, text, value, tmp_path):
    section, name = path.split(".")
    for source in sources(path, text, tmp_path):
        assert getattr(getattr(load(tmp_path, **source), section), name) == value


@pytest.mark.parametrize(
    ("path", "text", "said"),
    [
        ("limits.message_bytes_max", "1h", "2MiB"),
        ("limits.message_bytes_max", "1,5M", "2MiB"),
        ("limits.message_bytes_max", "1e99G", "at most 64"),
        ("limits.delivery_age_max_s", "1M", '"10m"'),
        ("limits.delivery_age_max_s", "1h30", '"10m"'),
        ("limits.delivery_age_max_s", "1e999s", '"10m"'),
        ("limits.pubsub_publish_per_s", "1m", "is not a number"),
        ("limits.connections_max", "1k", "is not a whole number"),
    ],
)
def test_a_wrong_or_ambiguous_form_is_refused_with_the_right_one(path, text, said, tmp_path):
    for source in sources(path, text, tmp_path):
        with pytest.raises(ConfigError, match=said):
            load(tmp_path, **source)


def test_a_file_saved_on_windows_is_read_or_refused_with_the_remedy(tmp_path):
    (tmp_path / "config.toml").write_bytes('[log] \r\nlevel = "debug"\r\n'.encode("utf-8-sig"))
    assert load(tmp_path).log.level == "debug"
    (tmp_path / "config.toml").write_bytes('[log] \r\nlevel = "debug"\r\n'.encode("utf-16"))
    with pytest.raises(ConfigError, match="save the file as UTF-8"):
        load(tmp_path)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("level = INFO\n", "in double quotes"),
        ("level = 2MiB", "in double quotes"),
        ("level = \u201cinfo\u201d\n", "typographic quotes"),
        ('level\u00a0= "info"\n', "no-break space"),
        ('file = "C:\\Users\\log"\n', "single quotes"),
    ],
)
def test_a_mistake_of_toml_is_named(line, said, tmp_path):
    (tmp_path / "config.toml").write_text(f"[log]\n{line}", "utf-8")
    with pytest.raises(ConfigError, match=said):
        load(tmp_path)
