"""A mutant reaches the functions that tests have already imported, and changes no file."""

import importlib.util

from tests.mutation.deletions import deletions_of
from tests.mutation.loaded_code import LoadedCode

SOURCE = '''"""A module."""
class Door:
    @property
    def is_open(self):
        if self.key:
            return True
        return False
'''


def load(source, tmp_path, monkeypatch):
    for name in ("freeze", "unfreeze"):  # the other tests keep the collector as they have it
        monkeypatch.setattr(f"gc.{name}", lambda: None)
    (path := tmp_path / "doors.py").write_text(source)
    spec = importlib.util.spec_from_file_location("doors", path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return path, module


def test_an_existing_object_reports_its_statements_and_then_runs_the_mutant(tmp_path, monkeypatch):
    path, module = load(SOURCE, tmp_path, monkeypatch)
    door, code, reached = module.Door(), LoadedCode([module]), []
    door.key = None
    code.watch(module, reached.append)
    assert not door.is_open and reached == [("doors", 5), ("doors", 7)]
    code.replace(module, SOURCE.replace("if self", "if not self"))
    assert door.is_open and path.read_text() == SOURCE


def test_the_only_statement_that_uses_a_closure_can_be_deleted(tmp_path, monkeypatch):
    source = "class Keys(list):\n    def __init__(self):\n        super().__init__([7])\n"
    path, module = load(source, tmp_path, monkeypatch)
    (mutant,) = deletions_of(path)
    LoadedCode([module]).replace(module, mutant.source())
    assert module.Keys() == []
