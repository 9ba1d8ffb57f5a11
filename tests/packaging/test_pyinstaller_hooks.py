"""What the hooks tell PyInstaller. The test of a whole frozen program is skipped where Python has no shared library."""

import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

from dep2p.base.loading.pyinstaller import hidden_imports, hook_folders


def test_the_modules_that_libraries_load_by_name_are_listed():
    assert {"attr.validators", "multiaddr.codecs.cid"} <= set(hidden_imports())


@pytest.mark.parametrize("has_dep2p", [True, False])
def test_only_a_program_with_dep2p_gets_the_carried_libp2p(has_dep2p):
    graph = SimpleNamespace(find_node=({"dep2p": "node"} if has_dep2p else {}).get)
    api = SimpleNamespace(module_graph=graph, search_dirs=["site-packages"])
    runpy.run_path(f"{hook_folders()[0]}/pre_find_module_path/hook-libp2p.py")["pre_find_module_path"](api)
    assert Path(api.search_dirs[0], "libp2p").is_dir() == has_dep2p and api.search_dirs[-1] == "site-packages"
