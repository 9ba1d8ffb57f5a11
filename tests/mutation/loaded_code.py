"""Replaces the code of functions that are already imported, so that a mutant costs no import and changes no file."""

import ast
import gc
import importlib
import warnings
from collections import defaultdict
from pathlib import Path
from types import CodeType, FunctionType


def module_of(path):
    """Import a source file, given by its path from the project's root."""
    parts = [each for each in Path(path).with_suffix("").parts if each != "__init__"]
    return importlib.import_module(".".join(parts if parts[0] == "dep2p" else ["dep2p", *parts]))


class LoadedCode:
    """The functions of some modules, wherever the program has stored them."""

    def __init__(self, modules):
        names = {each.__file__ for each in modules}
        self._functions = defaultdict(list)
        gc.unfreeze()  # the list leaves frozen objects out
        for each in gc.get_objects():
            if type(each) is FunctionType and each.__code__.co_filename in names and each.__name__ != "<lambda>":
                self._functions[_place_of(each.__code__)].append(each)
        gc.freeze()

    def replace(self, module, source):
        """Give the module's functions the bodies that they have in a text or syntax tree with the same line numbers."""
        with warnings.catch_warnings(action="ignore"):  # a mutant may compare a number with `is`
            pending = [compile(source, module.__file__, "exec", dont_inherit=True)]
        while pending:
            code = pending.pop()
            pending += [each for each in code.co_consts if isinstance(each, CodeType)]
            for function in self._functions[_place_of(code)]:
                function.__code__ = code

    def watch(self, module, on_statement):
        """Call ``on_statement`` with the module's name and the statement's first line before each statement."""
        module.__reached__ = on_statement
        tree = ast.parse(Path(module.__file__).read_text())
        self.replace(module, _Probes(module.__name__).visit(tree))


def _place_of(code):
    return code.co_filename, code.co_qualname, code.co_firstlineno


class _Probes(ast.NodeTransformer):
    def __init__(self, name):
        self._name = name

    def visit(self, node):
        self.generic_visit(node)
        if not isinstance(node, ast.stmt) or isinstance(node, ast.ImportFrom):
            return node
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):  # a docstring must stay first
            return node
        probe = ast.parse(f"__reached__({(self._name, node.lineno)})").body[0]
        return [ast.increment_lineno(probe, node.lineno - 1), node]
