"""The first errors that a newcomer meets name the next step."""

import subprocess
import sys

import pytest

import dep2p
from dep2p import ConfigError, GossipParams, NotInRealmError, ServiceNotFoundError
from dep2p.client import Client
from dep2p.config.loader import load_config


def test_the_first_errors_name_the_right_call(play):
    async def scenario(world):
        with pytest.raises(TypeError, match=r"Realm\.from_invite"):
            await world.program.join_realm(world.realm.invite())
        with pytest.raises(ServiceNotFoundError, match=r"group=.*request\(\)"):
            await world.program.request_any("greet", b"", timeout_s=1)
        await world.program.leave_realm("team")
        with pytest.raises(NotInRealmError, match="realm new"):
            await world.program.publish("news", b"")

    play(scenario)


def test_dir_shows_the_names_that_have_not_loaded():
    program = "import dep2p, sys; assert {*dep2p.__all__} <= {*dir(dep2p)} and 'dep2p.node' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("section", ["", "[limits]", "[pubsub]"])
@pytest.mark.parametrize(
    ("guess", "key"),
    [
        ("ack_timeout", "delivery_ack_timeout_s"),
        ("AckTimeout", "delivery_ack_timeout_s"),
        ("mcache_len", "history_length"),
    ],
)
def test_a_foreign_name_of_a_setting_leads_to_its_key(tmp_path, section, guess, key):
    (tmp_path / "config.toml").write_text(f"{section}\n{guess} = 1\n")
    with pytest.raises(ConfigError, match=key):
        load_config(flags={"node.data_dir": str(tmp_path)})


def test_defaults_fit_a_small_mesh_and_given_values_never_change():
    small = GossipParams(d=2, d_lo=1, d_hi=3)
    assert (small.d_score, small.d_out) == (2, 0)
    for name in ("d_score", "d_out"):
        with pytest.raises(ValueError, match=name):
            GossipParams(d=2, d_lo=1, d_hi=3, **{name: getattr(GossipParams(), name)})


@pytest.mark.parametrize("arguments", [(), ("team",)])
@pytest.mark.parametrize("cls", [dep2p.Node, Client])
def test_a_constructor_names_the_call_that_opens(cls, arguments):
    with pytest.raises(TypeError, match=f"async with {cls.__name__}.open"):
        cls(*arguments)
