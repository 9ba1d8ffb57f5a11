"""pyproject.toml declares what the package imports, and the lock is within the declared ranges."""

import ast
import re
import sys
from importlib.metadata import packages_distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.packaging.declared import FOR_LIBP2P, PROJECT, REQUIRED
from tests.syntax import imports_of

ROOT = Path(__file__).resolve().parents[2]
OPTIONAL = {
    canonicalize_name(Requirement(text).name) for extra in PROJECT["optional-dependencies"].values() for text in extra
}
USED_WITHOUT_IMPORT = {
    "noiseprotocol",  # py-libp2p makes its objects, and dep2p/host/noise reads them
    "tzdata",  # zoneinfo loads it
}


def imported():
    """Each third-party import of the package: the distributions that may provide it, and a file that has it."""
    found = {}
    for folder in ("dep2p", "protocols", "gossipsub", "cli", "spark_analytics"):
        for path in (ROOT / folder).rglob("*.py"):
            for node in imports_of(path):
                if isinstance(node, ast.Import):
                    found.update({alias.name.partition(".")[0]: path for alias in node.names})
                elif isinstance(node, ast.ImportFrom) and not node.level:
                    found[node.module.partition(".")[0]] = path
    providers = packages_distributions()
    return {
        frozenset(map(canonicalize_name, providers.get(name, [name]))): path
        for name, path in found.items()
        if name not in ("dep2p", "libp2p") and name not in sys.stdlib_module_names
    }


def test_imports_and_declared_dependencies_agree():
    imports = imported()
    declared = REQUIRED.keys() | OPTIONAL
    assert {names: path for names, path in imports.items() if not names & declared} == {}
    assert REQUIRED.keys() - set().union(*imports) == USED_WITHOUT_IMPORT | FOR_LIBP2P


def test_each_locked_version_is_within_its_declared_range():
    locked = dict(re.findall(r"^([\w.-]+)(?:\[.*\])?==([^\s;]+)", (ROOT / "requirements.lock").read_text(), re.M))
    assert [str(each) for name, each in REQUIRED.items() if locked[name] not in each.specifier] == []
