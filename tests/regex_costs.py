"""Finds the regular expressions of a source text, and inputs that cost one more than their length."""

import ast
import contextlib
import gc
import importlib
import math
import re
import signal
import time
from re import _constants as op
from re import _parser

_SHORT, _LONG, _RATIO_MAX = 6_000, 96_000, 64
"""On any machine, the longer text takes 16 times the CPU time if a match is linear, and 256 times if quadratic."""
_HARMLESS_S, _BUDGET_MIN_S, _BUDGET_MAX_S = 0.0002, 0.05, 0.25
_METHODS = ("match", "fullmatch", "search", "sub", "subn", "split", "findall", "finditer")
_ALPHABET = "a0 A.-_/:,=\"'\\\t\n(<[{é\0\x7f\x80"
_CATEGORIES = {"DIGIT": r"\d", "SPACE": r"\s", "WORD": r"\w", "NOT_DIGIT": r"\D", "NOT_SPACE": r"\S", "NOT_WORD": r"\W"}
_REPEATS = (op.MAX_REPEAT, op.MIN_REPEAT, op.POSSESSIVE_REPEAT)


class _Constants(dict):
    """Evaluates the names of a module on demand. To import all modules would take far longer."""

    def __init__(self, tree):
        super().__init__(re=re)
        self.values, self._imports = {}, {}
        for node in ast.walk(tree):
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if value:
                    self.values.setdefault(name, value)
                case ast.ImportFrom(module, names):
                    self._imports |= {each.name: module for each in names}

    def __missing__(self, name):
        if name in self._imports:
            return getattr(importlib.import_module(self._imports[name]), name)
        return self.evaluate(self.values[name])

    def evaluate(self, node):
        return eval(compile(ast.Expression(node), "", "eval"), {}, self)

    def patterns(self, node, function):
        """Return the values of an expression. That of a loop's variable is any pattern in the function's tables."""
        with contextlib.suppress(NameError, RecursionError):
            return [self.evaluate(node)]
        tables = [self.values[each.id] for each in ast.walk(function) if getattr(each, "id", "") in self.values]
        found = []
        for each in (each for table in tables for each in ast.walk(table)):
            if isinstance(each, ast.Constant | ast.JoinedStr):
                with contextlib.suppress(NameError, RecursionError, TypeError, re.error):
                    found.append(re.compile(self.evaluate(each)).pattern)
        return found if isinstance(node, ast.Name) else []


def regexes_in(text):
    """Yield the line of each use of a regular expression, with its compiled patterns and the methods that run them."""
    if not re.search(r"\bre\.[a-z]+\(|\bpattern=", text):
        return
    tree = ast.parse(text)
    constants = _Constants(tree)
    for top in (each for node in tree.body for each in (node.body if isinstance(node, ast.ClassDef) else [node])):
        for node in ast.walk(top):
            match node:
                case ast.Call(ast.Attribute(ast.Name("re"), name), [pattern, *_]) if name in ("compile", *_METHODS):
                    flags = sum({getattr(re, each) for each in re.findall(r"\bre\.([A-Z]+)\b", ast.unparse(node))})
                    methods = {name} if name != "compile" else _methods_of(top, text)
                case ast.Call(ast.Name("Meta"), _, keywords) if any(each.arg == "pattern" for each in keywords):
                    pattern, flags, methods = next(e.value for e in keywords if e.arg == "pattern"), 0, {"search"}
                case _:
                    continue
            yield node.lineno, [re.compile(each, flags) for each in constants.patterns(pattern, top)], methods


def _methods_of(statement, text):
    match statement:
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            return set(re.findall(rf"\b{name}\.({'|'.join(_METHODS)})\b", text)) or {"search"}
    return {"search"}


def _is_in(character, items):
    is_in = False
    for kind, value in items:
        if kind is op.CATEGORY:
            is_in |= bool(re.match(_CATEGORIES[value.name.removeprefix("CATEGORY_")], character))
        elif kind is not op.NEGATE:
            low, high = value if kind is op.RANGE else (value, value)
            is_in |= low <= ord(character) <= high
    return is_in != (items[0][0] is op.NEGATE)


def _samples(items, before, loops):
    """Return some texts that match. ``loops`` gets the text before each repetition, with each sample of its body."""
    texts = [""]
    for kind, value in items:
        here, ways = before + texts[0], [""]
        if kind is op.LITERAL:
            ways = [chr(value)]
        elif kind in (op.ANY, op.NOT_LITERAL):
            ways = [each for each in _ALPHABET[:4] if ord(each) != value]
        elif kind is op.IN:
            own = "".join(
                chr(each[0] if of is op.RANGE else each) for of, each in value if of in (op.RANGE, op.LITERAL)
            )
            ways = [each for each in dict.fromkeys(_ALPHABET + own) if _is_in(each, value)][:4] or ways
        elif kind is op.BRANCH:
            ways = [each for branch in value[1] for each in _samples(branch, here, loops)[:2]]
        elif kind in (op.SUBPATTERN, op.ATOMIC_GROUP):
            ways = _samples(value[-1] if kind is op.SUBPATTERN else value, here, loops)
        elif kind in (op.ASSERT, op.ASSERT_NOT):
            _samples(value[1], here, loops)
        elif kind in _REPEATS:
            least, most, body = value
            once = _samples(body, here, loops)
            if most > 1_000:
                loops.update(dict.fromkeys((here, each) for each in once if each))
            ways = [once[0] * least, *(each * max(1, least) for each in once), once[0] * min(most, least + 3)]
        texts = list(dict.fromkeys([*(text + ways[0] for text in texts), *(texts[0] + way for way in ways)]))[:12]
    return texts


class _TooSlow(Exception):
    pass


def _give_up(*_arguments):
    raise _TooSlow


def _cpu_s(run, text, budget_s):
    """Return the time of a match; infinite if it was stopped."""
    began_s = time.thread_time()
    try:
        signal.setitimer(signal.ITIMER_VIRTUAL, budget_s)
        run(text)
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    except _TooSlow:
        return math.inf
    return time.thread_time() - began_s


def costly_input(regex, methods):
    """Return a description of a text on which a regular expression backtracks without end, or None."""
    is_binary, loops = isinstance(regex.pattern, bytes), {}
    _samples(_parser.parse(regex.pattern, regex.flags), "", loops)
    is_anchored = methods <= {"match", "fullmatch"}
    run = regex.findall if not is_anchored else regex.fullmatch if "fullmatch" in methods else regex.match
    # What comes before a repetition may also lie within an earlier one, or begin the next try of a search.
    pumps = {
        (before, each) for before, body in loops for each in (body, before + body, before[-2:] + body, before[-1:])
    }
    earlier = signal.signal(signal.SIGVTALRM, _give_up)
    was_collecting = gc.isenabled()
    gc.disable()  # a collection would count as the match's time, and its callbacks would swallow `_TooSlow`
    try:
        for before, body in sorted(each for each in pumps if each[1]):
            texts = (before + body * (length // len(body)) + "\0\n\0" for length in (_SHORT, _LONG))
            short, long = (each.encode("latin-1") if is_binary else each for each in texts)
            if (short_s := _cpu_s(run, short, _BUDGET_MAX_S)) < _HARMLESS_S:
                continue
            budget_s = min(_BUDGET_MAX_S, max(_BUDGET_MIN_S, _RATIO_MAX * short_s))
            if all(_cpu_s(run, long, budget_s) == math.inf for _ in range(2)):
                return f"{before!r} + {body!r} * n"
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, earlier)
        if was_collecting:
            gc.enable()
    return None
