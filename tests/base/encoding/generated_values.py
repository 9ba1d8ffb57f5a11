"""Draws hard types and their values from a seed, and says how a value has changed on its way."""

import dataclasses
import datetime as dt
import decimal
import enum
import itertools
import random
import types
import uuid
from typing import Literal

import attrs
import msgspec
import pydantic

Colour = enum.StrEnum("Colour", "red green")


class Moment(dt.datetime):
    """A subclass, as the Timestamp of pandas is."""


_LEAVES = [
    (int, [0, -7, 2**62]),
    (float, [1.5, 1e300, 0.1, float("inf")]),
    (bool, [True, False]),
    (str, ["", "grüß", "two words", "123", "null", '"quoted"']),
    (bytes, [b"", b"GIF8", b"abc", b"hello", b"\xff\x00\xfe", b"null"]),
    (Colour, list(Colour)),
    (Literal["on", "1"], ["on", "1"]),
    (int | str, [5, "five", "5"]),
    (dt.datetime, [dt.datetime(2026, 1, 2, 3), dt.datetime(2026, 1, 2, tzinfo=dt.UTC), Moment(2026, 1, 2)]),
    (dt.timedelta, [dt.timedelta(days=400, microseconds=5)]),
    (decimal.Decimal, [decimal.Decimal("1.10")]),
    (uuid.UUID, [uuid.UUID(int=5)]),
    (pydantic.SecretStr, [pydantic.SecretStr("example")]),
]
_DECORATORS = {"Data": dataclasses.dataclass, "Checked": pydantic.dataclasses.dataclass, "Attrs": attrs.define}
_CLASSES = ["Model", "Model", "Struct", *_DECORATORS]
_ALIASES = [None, None, None, "alias", "validation_alias", "serialization_alias"]
UNEXCUSED = "no warning excuses this change"


class _Drawing:
    """Each method returns a type, and a function that draws one of its values."""

    def __init__(self, seed):
        self.random, self._numbers = random.Random(seed), itertools.count()

    def any_type(self, depth):
        kinds = ["leaf", "leaf", "list", "dict", "tuple", "optional", "union", *_CLASSES]
        kind = self.random.choice(kinds) if depth else "leaf"
        if kind == "leaf":
            hint, values = self.random.choice(_LEAVES)
            return hint, lambda: self.random.choice(values)
        if kind in _CLASSES:
            return self._class(kind, depth)
        if kind == "union":
            return self._union(depth)
        hint, draw = self.any_type(depth - 1)
        if kind == "tuple":
            other, draw_other = self.any_type(depth - 1)
            return tuple[hint, other], lambda: (draw(), draw_other())
        if kind == "list":  # a long one passes the size at which pydantic's types get another validator
            return list[hint], lambda: [draw() for _ in range(self.random.choice([1, 2, 30] if depth > 1 else [0, 2]))]
        if kind == "dict":
            return dict[str, hint], lambda: {"k": draw()}
        return hint | None, lambda: draw() if self.random.random() < 0.8 else None

    def _union(self, depth):
        kinds = self.random.sample(["Data", "Checked", "Model", "Model"], 2)
        shared = {"id": (int, lambda: 7)} if self.random.random() < 0.1 else None
        (first, draw_first), (second, draw_second) = (self._class(kind, depth, shared) for kind in kinds)
        return first | second, lambda: self.random.choice([draw_first, draw_second])()

    def _class(self, kind, depth, shared=None):
        count = self.random.randint(1, 2)
        fields = shared or {f"f{next(self._numbers)}": self.any_type(depth - 1) for _ in range(count)}
        space, arguments = {"__annotations__": {}, "__module__": __name__}, {}
        for name, (hint, draw) in fields.items():
            argument = name
            options = {"default": None} if not shared and self.random.random() < 0.5 else {}
            if kind in ("Model", "Checked"):
                alias = None if shared else self.random.choice(_ALIASES)
                space[name] = pydantic.Field(**options, **({alias: name.upper()} if alias else {}))
                argument = name.upper() if alias in ("alias", "validation_alias") else name
            else:
                name = f"_{name}" if kind == "Attrs" and self.random.random() < 0.3 else name
                space |= {name: None} if options else {}
            space["__annotations__"][name] = hint | None if options else hint
            arguments[argument] = draw
        cls = _new_class(kind, f"{kind}{next(self._numbers)}", space)
        return cls, lambda: cls(**{argument: draw() for argument, draw in arguments.items()})


def _new_class(kind, name, space):
    if kind == "Model":
        return types.new_class(name, (pydantic.BaseModel,), {}, lambda each: each.update(space))
    if kind == "Struct":
        return types.new_class(name, (msgspec.Struct,), {"kw_only": True}, lambda each: each.update(space))
    return _DECORATORS[kind](kw_only=True)(type(name, (), space))


def typed_values(seed, count):
    """Yield up to ``count`` types, each with four values."""
    drawing = _Drawing(seed)
    for _ in range(count):
        try:
            hint, draw = drawing.any_type(drawing.random.randint(1, 3))
            values = [draw() for _ in range(4)]
        except pydantic.PydanticUserError, pydantic.ValidationError:  # no program could have this type or value
            continue
        yield hint, values


def warnings_due(sent, got, field=""):
    """Return words of the warning that each difference needs. Equal values need none."""
    if got is None and sent is not None and field:
        return {UNEXCUSED if field.startswith("_") else "other name"}
    if type(sent).__name__.startswith(tuple(_CLASSES)):
        if type(sent) is not type(got):
            return {UNEXCUSED}
        parts = [(getattr(sent, name), getattr(got, name), name) for name in type(sent).__annotations__]
    elif isinstance(sent, list | tuple | dict) and type(sent) is type(got) and len(sent) == len(got):
        parts = [(sent[key], got[key], "item") for key in (sent if type(sent) is dict else range(len(sent)))]
    elif sent == got:
        return set()
    elif isinstance(sent, str | bytes) and not field:
        return {"read as JSON"}
    else:
        return {"base64" if type(sent) is bytes else UNEXCUSED}
    return set().union(*itertools.starmap(warnings_due, parts))
