"""The dependencies that pyproject.toml declares."""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

PROJECT = tomllib.loads((Path(__file__).resolve().parents[2] / "pyproject.toml").read_text())["project"]
REQUIRED = {canonicalize_name(each.name): each for each in map(Requirement, PROJECT["dependencies"])}
FOR_LIBP2P = set("psutil py-cid py-multibase py-multicodec py-multihash pycryptodome trio-typing varint".split())
"""Only the carried py-libp2p imports these. test_installed_wheel.py shows that it does, and that it needs no others."""
