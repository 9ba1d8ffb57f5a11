"""A bridge checks the other broker's certificate, and shows its own, as its files say."""

import shutil
import ssl

import pytest
import trio

from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.mqtt.bridge_settings import bridges_of
from dep2p.errors import ConfigError
from tests.daemon.http.remote_setup import authority
from tests.daemon.mqtt.cloud import StandInCloud
from tests.daemon.mqtt.world import open_sites, string


@pytest.fixture
def files(tmp_path):
    """The settings of a bridge that the other broker admits. Each side has an authority of its own."""
    authority(tmp_path / "site")
    own = {"cert_file": tmp_path / "site/control.crt", "key_file": tmp_path / "site/control.key"}
    return {name: str(path) for name, path in (own | {"ca_file": authority(tmp_path / "cloud")}).items()}


@pytest.fixture
def cloud(tmp_path, files):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cloud/control.crt", tmp_path / "cloud/control.key")
    context.load_verify_locations(tmp_path / "site/ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    context.set_alpn_protocols(["x-amzn-mqtt-ca"])
    return StandInCloud(tls=context)


def short_form(address="127.0.0.1:1", **settings):
    return {"bridge": address, "bridge_out": ("up/#",)} | {f"bridge_{name}": each for name, each in settings.items()}


def table(address="127.0.0.1:1", **settings):
    return {"bridges": [{"name": "cloud", "address": address, "topics": [{"filter": "up/#"}]} | settings]}


async def publish(site):
    await (await site.connect()).publish("up/a", b"secret", 1)
    await trio.sleep(5)


@pytest.mark.parametrize("form", [short_form, table])
async def test_it_logs_in_with_its_certificate_its_id_and_its_user(autojump_clock, cloud, files, form):
    async with cloud.running(), open_sites(**form(**files, client_id="pump-7", user="ann")) as (site,):
        await publish(site)
        ((stream, connect),) = cloud.logins
        assert stream.getpeercert()["subject"] == ((("commonName", "control"),),)
        assert string("pump-7") + string("ann") in connect
        assert (cloud.payloads, stream.selected_alpn_protocol()) == ([b"secret"], None)


async def test_it_asks_for_its_protocol_and_finds_the_key_in_the_certificates_file(
    autojump_clock, cloud, files, tmp_path
):
    both = tmp_path / "both.pem"
    both.touch(0o600)
    both.write_bytes((tmp_path / "site/control.crt").read_bytes() + (tmp_path / "site/control.key").read_bytes())
    settings = table(ca_file=files["ca_file"], cert_file=str(both), alpn="x-amzn-mqtt-ca")
    async with cloud.running(), open_sites(**settings) as (site,):
        await publish(site)
        assert (cloud.payloads, cloud.logins[0][0].selected_alpn_protocol()) == ([b"secret"], "x-amzn-mqtt-ca")


@pytest.mark.parametrize("form", [short_form, table])
@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"ca_file": ""}, "certificate verify failed"),
        ({"address": "cloud.invalid:1"}, "Hostname mismatch"),
        ({"cert_file": "", "key_file": ""}, ""),
    ],
    ids=["an unknown authority", "another name", "no certificate of its own"],
)
async def test_nothing_crosses_without_trust_and_the_message_waits(autojump_clock, cloud, files, form, change, cause):
    async with cloud.running(), open_sites(**form(**files | change)) as (site,):
        await publish(site)
        assert cloud.connects and not cloud.logins
        (waiting,) = site.server.outbox.waiting()
        assert waiting.last_error and cause in waiting.last_error


async def test_a_renewed_file_counts_from_the_next_connection(autojump_clock, cloud, files, tmp_path):
    trusted = shutil.copy(tmp_path / "site/ca.pem", tmp_path / "trusted.pem")
    async with cloud.running(), open_sites(**table(**files | {"ca_file": str(trusted)})) as (site,):
        await publish(site)
        assert not cloud.logins
        shutil.copy(files["ca_file"], trusted)
        await trio.sleep(120)
        assert cloud.payloads == [b"secret"]


@pytest.mark.parametrize("name", ["ca_file", "cert_file", "key_file"])
def test_a_missing_file_is_named_at_the_start(files, name):
    with pytest.raises(ConfigError, match="nonexistent"):
        bridges_of(MqttConfig(**short_form(**files | {name: "/nonexistent"})))


def test_the_key_of_another_certificate_is_refused_at_the_start(files, tmp_path):
    with pytest.raises(ConfigError, match="do not belong together"):
        bridges_of(MqttConfig(**short_form(**files | {"key_file": str(tmp_path / "cloud/control.key")})))


@pytest.mark.parametrize("name", ["ca_file", "cert_file"])
def test_a_certificate_without_tls_is_refused(files, name):
    with pytest.raises(ConfigError, match="TLS is off"):
        bridges_of(MqttConfig(**short_form(tls=False, **{name: files[name]})))
