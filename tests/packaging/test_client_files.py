"""The files of dep2p-client are complete, and each distribution uses only names that its platforms have."""

import ast
import importlib.util
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SYSTEM_MODULES = set("asyncio errno fcntl grp mmap os pwd resource select signal socket sys termios time".split())
_spec = importlib.util.spec_from_file_location("source_tree", ROOT / "packaging/source_tree.py")
source_tree = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(source_tree)


def modules(files):
    return {source_tree.module_name(name): path for name, path in files.items() if name.endswith(".py")}


def statements_of(path):
    return ast.parse(path.read_bytes()).body


def loaded_by(path):
    return source_tree.imports(each for each in statements_of(path) if not getattr(each, "is_lazy", False))


def test_no_module_of_the_client_loads_one_that_its_wheel_lacks():
    client = modules(source_tree.client_files())
    left_out = modules(source_tree.package_files()).keys() - client.keys()
    assert "dep2p.client.client" in client and {"dep2p.node", "dep2p.storage", "dep2p.host"} <= left_out
    for name, path in client.items():
        lacking = left_out & set(loaded_by(path))
        assert not lacking, name


def test_the_public_names_of_the_client_load_only_libraries_that_it_declares():
    client = modules(source_tree.client_files())
    waiting = [*source_tree.imports(each for name in ("dep2p", "dep2p.client") for each in statements_of(client[name]))]
    loaded = set()
    while waiting:
        name = waiting.pop()
        if name not in loaded and name in client:
            waiting += loaded_by(client[name])
        loaded.add(name)
    libraries = {name.partition(".")[0] for name in loaded} - sys.stdlib_module_names - {"dep2p"}
    project, distributions = source_tree.client_project(), {"nacl": "pynacl"}
    assert {each for each in libraries if f'"{distributions.get(each, each)}>=' not in project} == set()


@pytest.mark.real
def test_an_embedded_node_says_what_to_install(tmp_path):
    for name, path in source_tree.client_files().items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(path.read_bytes())
    code = "import asyncio, dep2p.client; asyncio.run(dep2p.client.Client.embedded().__aenter__())"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
    assert "install the package dep2p" in done.stderr.splitlines()[-1], done.stderr


def test_each_dependency_of_the_client_has_the_range_of_the_node():
    project = source_tree.tomllib.loads(source_tree.client_project())["project"]
    for each in (project["dependencies"], *project["optional-dependencies"].values()):
        assert all(">=" in requirement for requirement in each), each


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(600)
@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_the_sources_type_check_for_another_platform(platform, tmp_path):
    """Only the files that import the system's modules, without following imports: `make check` has the rest."""
    chosen = [
        f"--module={name}"
        for name, path in modules(source_tree.package_files()).items()
        if SYSTEM_MODULES & set(source_tree.imports(ast.walk(ast.parse(path.read_bytes()))))
    ]
    options = [f"--platform={platform}", f"--cache-dir={tmp_path}", "--config-file=", "--follow-imports=skip"]
    done = subprocess.run([sys.executable, "-m", "mypy", *options, *chosen], cwd=ROOT, capture_output=True, text=True)
    assert f"{len(chosen)} source files" in done.stdout, done.stdout + done.stderr
    # Other errors come from the imports that are not followed.
    assert [line for line in done.stdout.splitlines() if re.search('(Module.*|"socket") has no attribute', line)] == []
