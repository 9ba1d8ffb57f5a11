"""No shown form of a configuration, and no error, has the password of a store."""

import pytest

from dep2p.base.text.secret_text import SecretText
from dep2p.config.loader import load_config
from dep2p.errors import ConfigError
from dep2p.node.queues.settings import QueueSettings


@pytest.mark.parametrize(
    ("store", "shown"),
    [
        ("postgresql://ann:hunter2@db/q", "postgresql://ann:***@db/q"),
        ("postgresql://db/q?user=ann&password=hunter2&port=1", "postgresql://db/q?user=ann&password=***&port=1"),
        ("postgresql://db/q?sslpassword=hunter2&hunter2", "postgresql://db/q?sslpassword=***"),
        ("postgresql://db/q?p%61ssword=hunter2", "postgresql://db/q?p%61ssword=***"),
        ("postgresql://db:1/q?password=hunter2@hunter2", "postgresql://db:***"),
        ("postgresql://ann:hunter2_password=x@db/q", "postgresql://ann:***"),
        ("redis://:hunter2@a:1,b:2/0", "redis://:***@a:1,b:2/0"),
        ("redis://db/0?password=hunter2", "redis://db/0?password=***"),
        ("redis://ann@db:6379/0", "redis://ann@db:6379/0"),
    ],
)
def test_a_configuration_hides_the_password_and_keeps_it_for_the_driver(tmp_path, store, shown):
    config = load_config(flags={"node.data_dir": str(tmp_path), "queues.store": store})
    assert config.queues.store == store
    assert config.as_dict()["queues"]["store"] == shown
    assert "hunter2" not in config.to_toml() + repr(config) + repr(QueueSettings(store=store))


@pytest.mark.parametrize("key", ["queues.store", "queues.standby", "dashboard.url"])
@pytest.mark.parametrize(
    "text",
    ["mssql+pyodbc://ann:hunter2@db/q", "postgresql:/ann:hunter2@db/q", "host=db password = hunter2"],
)
def test_an_error_hides_the_password(tmp_path, key, text):
    with pytest.raises(ConfigError, match=r"\*\*\*") as refused:
        load_config(flags={"node.data_dir": str(tmp_path), key: text})
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize("password", ["hunter2%zz", "x&hunter2", "hunter2 x", "x@hunter2", "hunter2%00"])
def test_a_parameter_that_a_driver_would_quote_is_refused(password):
    with pytest.raises(ValueError, match="malformed") as refused:
        QueueSettings(store=f"postgresql://127.0.0.1/q?password={password}").make_store(None)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize("text", ["auto", "/var/lib/passwords/queues.sqlite", "postgresql://db/q?sslmode=require"])
def test_a_text_without_a_password_is_shown_whole(text):
    assert SecretText(text).shown == text
