"""Finds the test files that a change affects, and how closely. Pure.

It reads only the text of the tree. A plugin that goes by coverage needs a traced run of the whole suite first, and then
selects most of it, because most tests start a node.
"""

import re
from collections import defaultdict, deque
from pathlib import PurePosixPath

CHANGED = 0
"""The distance of a changed test file."""
DIRECT = 1
"""That of one which uses a changed file, or is named after it."""
NEAR = 2
"""That of the others in the folder which mirrors its place. Those that use it through other files come after them."""
_ROOT_CONFTEST = "tests/conftest.py"
_LINKED = ("cli", "gossipsub", "protocols", "spark_analytics")
_DOTTED_NAME = re.compile(r"\b(?:dep2p|tests|bench|generators)(?:\.\w+)+")
_FROM_IMPORT = re.compile(r"from ([\w.]+) import (\([^)]*|.*)")


def imported_path(path):
    """Return the path under which Python and the type checkers know a file."""
    return f"dep2p/{path}" if path.partition("/")[0] in _LINKED else path


def _module_of(path):
    name = imported_path(path).removeprefix("packaging/").removesuffix(".py")
    return name.removesuffix("/__init__").replace("/", ".")


def _is_test(path):
    return path.startswith("tests/") and path.rpartition("/")[2].startswith("test_")


def _names_in(text):
    """Return the imported names, and those in strings, such as the targets of patches."""
    names = set(_DOTTED_NAME.findall(text))
    for package, members in _FROM_IMPORT.findall(text):
        names.update(f"{package}.{each}" for each in re.findall(r"\w+", members))
    return names


def _has_test_helper(changed):
    """The root conftest also imports most of the product, so only its own helpers lead through it."""
    return any(each.startswith("tests/") and each.endswith(".py") and not _is_test(each) for each in changed)


def _users(texts, changed):
    """Return the Python files that use each file. A deleted module still has its users."""
    paths = {_module_of(each): each for each in (*texts, *changed) if each.endswith(".py")}
    users = defaultdict(set)
    for path, text in texts.items():
        for name in _names_in(text):
            while name and name not in paths:
                name = name.rpartition(".")[0]
            if name:
                users[paths[name]].add(path)
        if path.endswith("/conftest.py") and (path != _ROOT_CONFTEST or _has_test_helper(changed)):
            users[path].update(each for each in texts if each.startswith(path.removesuffix("conftest.py")))
    for path in changed:
        if not (path.endswith(".py") and imported_path(path).startswith("dep2p/")):
            name = PurePosixPath(path).name
            mention = re.compile(rf"[\"/]{re.escape(name)}\"")
            users[path].update(each for each, text in texts.items() if name in text and mention.search(text))
    return users


def _mirror_of(path, tests):
    """Return the tests of the nearest folder that mirrors the place of a file."""
    place = PurePosixPath("tests", re.sub(r"^(dep2p|tests)/", "", path))
    if path.endswith(".md"):
        place = PurePosixPath("tests/docs", place.name)
    for folder in place.parents[:-2]:
        if found := [each for each in tests if each.rpartition("/")[0] == str(folder)]:
            return found
    return []


def _is_about(path, test, text):
    """Whether a test is named after a file, or names the folder of that test data."""
    is_data = path.parts[0] == "tests" and path.suffix != ".py"
    return path.stem in PurePosixPath(test).stem or (is_data and path.parent.name in text)


def affected_tests(changed, texts):
    """Return the distance of each affected test file from some changed paths. ``texts``: all Python files, by path."""
    users = _users(texts, changed)
    distances = dict.fromkeys(changed, CHANGED)
    waiting = deque(changed)
    while waiting:
        path = waiting.popleft()
        for user in users[path] - distances.keys():
            distances[user] = DIRECT if path in changed else max(distances[path], NEAR) + 1
            waiting.append(user)
    tests = [each for each in texts if _is_test(each)]
    for path in changed:
        for test in () if _is_test(path) else _mirror_of(path, tests):
            distance = DIRECT if _is_about(PurePosixPath(path), test, texts[test]) else NEAR
            distances[test] = min(distance, distances.get(test, NEAR))
    return {each: distances[each] for each in tests if each in distances}
