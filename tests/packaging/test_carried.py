"""The build takes only the pinned wheel of py-libp2p, from where the user's settings say."""

import hashlib
import zipfile

import carried
import pytest
import sbom

from dep2p.host.libp2p_import import TESTED_VERSION

FILES = {
    "libp2p/__init__.py": "",
    "examples/chat.py": "",
    "libp2p-9.dist-info/METADATA": "Metadata-Version: 2.4\nName: libp2p\nVersion: 9\nRequires-Dist: coincurve\n",
    "libp2p-9.dist-info/WHEEL": "Wheel-Version: 1.0\nTag: py3-none-any\n",
    "libp2p-9.dist-info/licenses/LICENSE-MIT": "",
}


def test_a_node_asks_for_the_version_that_the_build_carries():
    assert sbom.locked("packaging/carried.lock")["libp2p"][0] == TESTED_VERSION


@pytest.mark.real
def test_a_wheel_with_another_hash_is_refused_and_the_earlier_copy_stays(tmp_path, monkeypatch, capfd):
    def files():
        return {path.relative_to(target).as_posix() for path in target.rglob("*") if path.is_file()}

    path, target = tmp_path / "libp2p-9-py3-none-any.whl", tmp_path / "carried"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, text in FILES.items():
            wheel.writestr(name, text)
    monkeypatch.setattr(carried, "LOCK", tmp_path / "carried.lock")
    carried.LOCK.write_text(f"libp2p==9 --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}\n")
    monkeypatch.delenv("UV", raising=False)
    for name, value in {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path), "PIP_USER": "1"}.items():
        monkeypatch.setenv(name, value)
    carried.carry(target)
    expected = FILES.keys() - {"examples/chat.py", "libp2p-9.dist-info/WHEEL"}
    assert files() == expected

    with zipfile.ZipFile(path, "a") as wheel:
        wheel.writestr("libp2p/added.py", "")
    with pytest.raises(SystemExit, match="cannot fetch py-libp2p"):
        carried.carry(target)
    assert "DO NOT MATCH THE HASHES" in capfd.readouterr().err and files() == expected
