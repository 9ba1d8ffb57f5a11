"""The remedy for a missing extra needs neither the sources nor a compiler."""

import shlex
import sys
import tomllib
from importlib import metadata
from importlib.machinery import PathFinder
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from dep2p.base.loading.distributions import extra_advice

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]


@pytest.mark.parametrize("extra", PROJECT["optional-dependencies"])
def test_the_command_names_the_packages_of_the_extra_and_nothing_else(extra):
    advised = shlex.split(extra_advice(extra).partition("pip install ")[2])
    assert set(map(Requirement, advised)) == set(map(Requirement, PROJECT["optional-dependencies"][extra]))


def test_without_the_metadata_of_dep2p_it_names_the_manual(monkeypatch):
    def not_installed(name):
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(metadata, "requires", not_installed)
    assert extra_advice("redis") == "install dep2p's extra redis, as docs/howto/install.md says"


def test_in_the_debian_package_it_names_the_systems_pip(monkeypatch):
    monkeypatch.setattr(sys, "prefix", "/opt/dep2p")
    assert "apt install" not in extra_advice("redis")  # an environment of the user's own, with pip
    monkeypatch.setattr(PathFinder, "find_spec", staticmethod(lambda *_: None))
    assert 'apt install python3-pip and then pip --python /opt/dep2p/bin/python install "redis' in extra_advice("redis")
