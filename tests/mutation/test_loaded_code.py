"""A mutant reaches the functions that tests have already imported, and changes no file."""

import importlib.util

from tests.mutation.loaded_code import LoadedCode

SOURCE = '''"""A module."""
class Door:
    @property
    def is_open(self):
        if self.key:
            return True
        return False
'''


def test_an_existing_object_reports_its_statements_and_then_runs_the_mutant(tmp_path, monkeypatch):
    for name in ("freeze", "unfreeze"):  # the other tests keep the collector as they have it
        monkeypatch.setattr(f"gc.{name}", lambda: None)
    (path := tmp_path / "doors.py").write_text(SOURCE)
    spec = importlib.util.spec_from_file_location("doors", path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    door, code, reached = module.Door(), LoadedCode([module]), []
    door.key = None
    code.watch(module, reached.append)
    assert not door.is_open and reached == [("doors", 5), ("doors", 7)]
    code.replace(module, SOURCE.replace("if self", "if not self"))
    assert door.is_open and path.read_text() == SOURCE
