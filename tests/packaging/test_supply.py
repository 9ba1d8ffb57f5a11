"""What an installation brings: each package pinned with its hashes, and named in the bill of materials."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import sbom
from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]


def test_each_locked_package_has_its_hashes() -> None:
    """pip then refuses any other file, and any package that is not named."""
    entries = re.split(r"^(?=\S)", (ROOT / "requirements.lock").read_text(), flags=re.MULTILINE)
    packages = [entry for entry in entries if entry.strip()]
    assert len(packages) > 50
    for entry in packages:
        assert re.match(r"[\w.-]+(\[[\w,-]+\])?==\S+", entry) and "--hash=sha256:" in entry, entry


def test_the_lock_of_a_node_is_the_part_of_the_whole_lock_that_a_node_needs() -> None:
    node = sbom.locked("packaging/node.lock")
    assert node == {name: pin for name, pin in sbom.locked().items() if name in node}, "run `make lock`"
    entries = re.findall(r"(?m)^(\w.*) \\$", (ROOT / "packaging/node.lock").read_text())
    here = {each.name for each in map(Requirement, entries) if each.marker is None or each.marker.evaluate()}
    assert here == sbom.dependencies().keys() - {"dep2p"}, "run `make lock`"


def test_the_lock_of_spark_has_its_extra_with_hashes_and_moves_no_other_pin() -> None:
    spark, whole = sbom.locked("packaging/spark.lock"), sbom.locked()
    extra = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["spark"]
    pins = re.findall(r"(?m)^([\w.-]+)==([^\s;]+)", (ROOT / "packaging/spark.lock").read_text())
    for each in map(Requirement, extra):  # a package may have a pin for each range of Python
        assert any(name == each.name and version in each.specifier for name, version in pins), "run `make lock`"
    assert all(digests for _version, digests in spark.values())
    assert all(spark[name][0] == whole[name][0] for name in spark.keys() & whole.keys()), "run `make lock`"


def test_the_bill_of_materials_names_what_is_installed_as_it_is_locked() -> None:
    done = subprocess.run([sys.executable, ROOT / "packaging" / "sbom.py"], capture_output=True, text=True, check=True)
    bill = json.loads(done.stdout)
    assert (bill["bomFormat"], bill["specVersion"]) == ("CycloneDX", "1.5")
    components = {each["name"]: each for each in bill["components"]}
    assert {"trio", "cryptography", "h11"} <= set(components)
    assert not {"pytest", "ruff", "hypothesis", "mypy", "dep2p"} & set(components)
    assert not {"coincurve", "fastecdsa", "grpcio", "lru-dict", "miniupnpc"} & set(components)
    (carried,) = (each for each in bill["metadata"]["component"]["components"] if each["name"] == "libp2p")
    assert carried["licenses"] and carried["hashes"][0]["content"] in (ROOT / "packaging/carried.lock").read_text()
    lock = (ROOT / "requirements.lock").read_text().lower()
    for name, component in components.items():
        assert re.search(rf"^{re.escape(name)}(\[[^]]*\])?=={re.escape(component['version'])}\s", lock, re.MULTILINE), (
            name
        )
        assert component["properties"], name
    refs = {each["ref"] for each in bill["dependencies"]}
    assert refs == set(components) | {"dep2p"}
    assert all(set(each["dependsOn"]) <= refs for each in bill["dependencies"])
