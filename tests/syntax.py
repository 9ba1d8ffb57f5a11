"""The syntax trees of the project's files. Parsing and walking all of them takes seconds, which these avoid."""

import ast
import re
from functools import cache


@cache
def imports_of(path):
    """Return the import statements of a file, at any depth."""
    statements = statements_in(ast.parse(path.read_text("utf-8")))
    return [each for each in statements if isinstance(each, ast.Import | ast.ImportFrom)]


def tree_of(path, wanted):
    """Return a file's syntax tree, or an empty one if its text lacks the pattern."""
    text = path.read_text("utf-8")
    return ast.parse(text if re.search(wanted, text) else "")


def statements_in(node):
    """Yield the statements at any depth, without a visit to their expressions."""
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for each in getattr(node, field, ()):
            yield each
            yield from statements_in(each)
