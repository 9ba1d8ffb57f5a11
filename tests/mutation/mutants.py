"""Draws mutants of function bodies with the operators of Cosmic Ray, which `make mutate` installs."""

# pyright: reportMissingImports=false

import ast
from collections import defaultdict
from pathlib import Path
from random import Random
from typing import NamedTuple

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names


class Mutant(NamedTuple):
    """One change of a file. ``statement`` is the first line of the statement around it."""

    path: str
    line: int
    statement: int
    operator: str
    occurrence: int

    def source(self):
        return mutate_code(Path(self.path).read_text(), get_operator(self.operator)(), self.occurrence)

    def is_valid(self):
        """A new unary operator can break the syntax, as in ``a & not b``, and so can replacing a pattern's ``|``."""
        if "Unary" not in self.operator and "Operator_BitOr_" not in self.operator:
            return True
        try:
            ast.parse(self.source())
        except SyntaxError:
            return False
        return True


def shuffled_mutants(paths, seed):
    """Return one mutant for each place that has any. A `+` has eleven, and would otherwise outweigh the conditions."""
    random = Random(seed)
    mutants = [random.choice(choices) for path in paths for choices in _mutants_by_place(path).values()]
    random.shuffle(mutants)
    return mutants


def _mutants_by_place(path):
    source = Path(path).read_text()
    tree, nodes = ast.parse(source), list(ast_nodes(get_ast(source)))
    statements, annotations = _statements_by_line(tree), _annotation_spans(tree)
    found = defaultdict(list)
    for name in operator_names():
        if get_operator(name).arguments():
            continue
        operator = get_operator(name)()
        places = (place for node in nodes for place in operator.mutation_positions(node))
        for occurrence, (start, end) in enumerate(places):
            line = start[0]
            if line in statements and not any(first <= start < last for first, last in annotations):
                found[start, end].append(Mutant(path, line, statements[line], name, occurrence))
    return found


def _statements_by_line(tree):
    """Map each line of a function's body to the first line of its innermost statement."""
    functions = (each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
    found = {}
    for function in functions:
        for node in ast.walk(function):
            if isinstance(node, ast.stmt) and node is not function:
                found |= dict.fromkeys(range(node.lineno, node.end_lineno + 1), node.lineno)
        for decorator in function.decorator_list:  # its removal would move the following lines
            found.pop(decorator.lineno, None)
    return found


def _annotation_spans(tree):
    found = (getattr(node, field, None) for node in ast.walk(tree) for field in ("annotation", "returns"))
    return [((each.lineno, each.col_offset), (each.end_lineno, each.end_col_offset)) for each in found if each]
