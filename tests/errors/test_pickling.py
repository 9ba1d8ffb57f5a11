"""Every exception class of the package survives pickling, with its text and its attributes."""

import importlib
import inspect
import pickle
import re
from pathlib import Path

import pytest

from dep2p import HandlerError, NotInRealmError
from dep2p.errors import ErrorCode
from dep2p.protocols.capture.key_set import _Node

ROOT = Path(__file__).parents[2]
BY_NAME = {"code: str": "D3006", "problem": {"code": "D1005", "detail": "wrong", "try": "again"}}
BY_TYPE = {
    "ErrorCode": ErrorCode.UNSUPPORTED_VERSION,
    "Error|Exception": NotInRealmError("the cause"),
    "_Node": _Node(page=7),
    "dict|Mapping": {"a": "b"},
    "tuple|Sequence": ("a", "b"),
    "bool": False,
    "int|float": 7,
    "": "some_text",
}


def error_classes():
    """Find them in the source, since importing every module takes long."""
    for top in ("dep2p", "cli", "gossipsub", "protocols", "spark_analytics"):
        for path in sorted((ROOT / top).rglob("*.py")):
            parts = [part for part in path.relative_to(ROOT).with_suffix("").parts if part not in ("dep2p", "__init__")]
            for name in re.findall(r"^class (\w+)\(.*(?:Error|Exception)\b.*\):", path.read_text(), re.MULTILINE):
                yield pytest.param(".".join(["dep2p", *parts]), name, id=name)


def sample(parameter):
    named = (value for start, value in BY_NAME.items() if str(parameter).startswith(start))
    typed = (value for pattern, value in BY_TYPE.items() if re.search(pattern, str(parameter.annotation)))
    return next(named, next(typed))


def instance_of(kind):
    if not getattr(kind.__init__, "__module__", "").startswith("dep2p"):
        return kind("some text")
    _self, *parameters = inspect.signature(kind.__init__).parameters.values()
    keywords = {each.name: sample(each) for each in parameters if each.kind is each.KEYWORD_ONLY}
    return kind(*(sample(each) for each in parameters if each.kind < each.KEYWORD_ONLY), **keywords)


def facts(error):
    values = {name: getattr(error, name, None) for name in dir(error) if not name.startswith("__")}
    # A property such as psycopg's `diag` makes a new object each time, whose repr has its address.
    shown = {k: re.sub(r" at 0x\w+>", ">", repr(v)) for k, v in values.items() if not callable(v)}
    return type(error), str(error), error.__notes__, shown


@pytest.mark.parametrize(("module", "name"), list(error_classes()))
def test_an_error_is_the_same_after_pickling(module, name):
    load = pytest.importorskip if "spark_analytics" in module or "traces" in module else importlib.import_module
    error = instance_of(getattr(load(module), name))
    error.add_note("a note")
    assert facts(pickle.loads(pickle.dumps(error))) == facts(error)


class OutOfStockError(HandlerError):
    __slots__ = ("count",)

    def __init__(self, article, count):
        super().__init__(f"only {count} {article}", app_code="out_of_stock")
        self.count = count


def test_the_subclass_of_an_application_is_pickled_too():
    error = pickle.loads(pickle.dumps(OutOfStockError("screws", 3)))
    assert (error.detail, error.app_code, error.count) == ("only 3 screws", "out_of_stock", 3)
