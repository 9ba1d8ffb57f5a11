"""Mutants that lack one statement. The operators change only expressions, so they never plant a forgotten reset."""

import ast
from pathlib import Path
from typing import NamedTuple

_DELETABLE = ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Delete | ast.Expr
_JUMPS = ast.Return | ast.Raise | ast.Break | ast.Continue


class Deletion(NamedTuple):
    """A file in which the statement that begins at ``line`` never runs."""

    path: str
    line: int
    indent: int

    @property
    def statement(self):
        return self.line

    def source(self):
        lines = Path(self.path).read_text().splitlines(keepends=True)
        # Its text stays, since a loaded function takes only code that uses the same variables of its closure.
        lines[self.line - 1] = " " * self.indent + "if False: " + lines[self.line - 1][self.indent :]
        return "".join(lines)


def deletions_of(path):
    """Return a mutant for each simple statement in the body of a function, in the order of their lines."""
    nodes = ast.walk(ast.parse(Path(path).read_text()))
    functions = (each for each in nodes if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
    statements = {node for function in functions for node in ast.walk(function) if _has_effect(node)}
    return sorted(Deletion(path, each.lineno, each.col_offset) for each in statements)


def _has_effect(node):
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):  # a docstring, or `...`
        return False
    if isinstance(node, ast.AnnAssign) and node.value is None:
        return False
    return isinstance(node, _DELETABLE | _JUMPS)
