"""Reads the keys and values of ``dep2p value load`` from CSV or JSON. Every fault names its line or key."""

import csv
import io
import json
import re
from collections.abc import Callable
from typing import Final, Literal, NamedTuple

import msgspec

ValueKind = Literal["auto", "text", "number", "decimal-comma", "json"]

_DELIMITERS: Final = ",;\t"
_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]{1,3})?")
_GROUPED: Final = re.compile(r"-?[1-9][0-9]{0,2}\.[0-9]{3}")
_WITH_COMMA: Final = re.compile(r"-?(?:0|[1-9][0-9]*|[1-9][0-9]{0,2}(?:\.[0-9]{3})+)(?:,[0-9]+)?")
_NUMBER_MARKS: Final = str.maketrans("", "", " \u00a0\u202f.,'\u2019+-\u2212()%$€£¥")


class CsvLayout(NamedTuple):
    """What the options say about a table."""

    key: str | None = None
    value: str | None = None
    has_header: bool | None = None
    kind: ValueKind = "auto"


class _Row(NamedTuple):
    line: int
    cells: list[str]


def typed(text: str, kind: ValueKind) -> object:
    """Return the value for a text. With ``auto``, a number as JSON writes it is one. Raises ``ValueError``."""
    if kind == "json":
        return _parsed_json(text)
    if kind == "decimal-comma":
        if not _WITH_COMMA.fullmatch(text):
            raise ValueError(f"{text[:40]!r} is not a number with a decimal comma, such as 1234,5 or 1.234,5")
        return typed(text.replace(".", "").replace(",", "."), "number")
    if kind == "auto" and "," in text and _resembles_number(text):
        raise ValueError(f"{_not_a_number(text)} --type text to store it as text")
    if kind != "text" and _NUMBER.fullmatch(text):
        return msgspec.Raw(text.encode())  # a float would change 1.10, or a long id
    if kind == "number":
        raise ValueError(f"{text[:40]!r} is not a plain number such as 1234.5")
    return text


def is_number(text: str) -> bool:
    """Whether a text is a number as JSON writes it."""
    return _NUMBER.fullmatch(text) is not None


def _not_a_number(text: str) -> str:
    comma = "--type decimal-comma if a comma is the decimal mark, or " if _WITH_COMMA.fullmatch(text) else ""
    return f"{text[:40]!r} is not a plain number such as 1234.5. Correct it, or add {comma}".rstrip()


def _parsed_json(text: str) -> object:
    def refuse(word: str) -> object:
        raise ValueError(f"{word} is no number in JSON")

    def unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
        found: dict[str, object] = {}
        for key, value in pairs:
            if key in found:
                raise ValueError(f"the key {key[:80]!r} appears twice: remove one")
            found[key] = value
        return found

    try:
        return json.loads(
            text, object_pairs_hook=unique, parse_constant=refuse, parse_float=lambda each: typed(each, "number")
        )
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}, column {error.colno} is not JSON: {error.msg}") from None
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


def values_of_json(text: str, layout: CsvLayout, check_key: Callable[[str], object]) -> dict[str, object]:
    """Return the members of a JSON object. Raises ``ValueError``."""
    if layout != CsvLayout():
        raise ValueError("it is JSON, and --key, --value, --header and --type are only for CSV")
    if not isinstance(parsed := _parsed_json(text), dict):
        raise ValueError('the JSON must be one object of keys and values, like {"tea": 120}')
    values: dict[str, object] = parsed  # pyright: ignore[reportUnknownVariableType]
    for key, value in values.items():
        check_key(key)
        if value == "":
            raise ValueError(f"{key[:80]!r} has an empty value: fill it in, or remove the key")
    return values


def values_of_csv(text: str, layout: CsvLayout, check_key: Callable[[str], object]) -> dict[str, object]:
    """Return the value in each row by its key. Raises ``ValueError``."""
    delimiter, rows = _rows(text)
    if not rows:
        return {}
    key_at, value_at = _columns(rows[0], layout)
    if _has_header(rows, value_at, layout):
        rows = rows[1:]
    kind = _kind_of(rows, value_at) if layout.kind == "auto" else layout.kind
    if layout.kind == "auto" and kind == "number" and delimiter != ",":
        _check_points(rows, value_at)
    values: dict[str, object] = {}
    lines: dict[str, int] = {}
    for line, cells in rows:
        key, value = cells[key_at], cells[value_at]
        try:
            check_key(key)
            if key in lines:
                raise ValueError(f"the key {key[:80]!r} is also in line {lines[key]}: remove one")
            if not value:
                raise ValueError(f"{key[:80]!r} has no value: fill it in, or remove the line")
            values[key], lines[key] = typed(value, kind), line
        except ValueError as error:
            raise ValueError(f"line {line}: {error}") from None
    return values


def _rows(text: str) -> tuple[str, list[_Row]]:
    """Return the delimiter, which Excel may name in line 1, and the table without its empty rows and columns."""
    first, _, rest = text.partition("\n")
    is_named = len(first) == len("sep=;") and first.startswith("sep=")
    text = f"\n{rest}" if is_named else text
    tables: list[tuple[str, list[_Row]]] = []
    errors: list[ValueError] = []
    # The delimiter that is most frequent in the first line goes first, so that its fault is the one reported.
    top = text.lstrip().partition("\n")[0]
    for delimiter in first[-1] if is_named else sorted(_DELIMITERS, key=lambda each: -top.count(each)):
        try:
            tables.append((delimiter, _table(text, delimiter)))
        except ValueError as error:
            errors.append(error)
    if not tables:
        raise errors[0]
    if any(rows != tables[0][1] for _, rows in tables):
        raise ValueError("more than one of comma, semicolon and tab could separate the columns: add a first line sep=;")
    return tables[0]


def _table(text: str, delimiter: str) -> list[_Row]:
    reader = csv.reader(io.StringIO(text), delimiter=delimiter, skipinitialspace=True, strict=True)
    try:
        rows = [_Row(reader.line_num, cells) for row in reader if any(cells := [each.strip() for each in row])]
    except csv.Error as error:
        raise ValueError(f"line {reader.line_num}: {error}") from None
    used = sorted({at for _, cells in rows for at, cell in enumerate(cells) if cell})
    for line, cells in rows:
        if len(cells) < 2 or len(cells) <= used[-1]:
            raise ValueError(
                f"line {line} has {len(cells)} of {max(2, used[-1] + 1)} columns: give each row the same columns, "
                f"quote a value that contains {delimiter!r}, and remove titles and notes"
            )
    return [_Row(line, [cells[at] for at in used]) for line, cells in rows]


def _columns(top: _Row, layout: CsvLayout) -> tuple[int, int]:
    names = [each.casefold() for each in top.cells]
    listed = f"line {top.line} has {', '.join(repr(each[:40]) for each in top.cells[:10])}"
    if len(names) < 2 or (len(names) > 2 and (layout.key is None or layout.value is None)):
        raise ValueError(f"give two columns, or choose them with --key and --value: {listed}")
    found: list[int | None] = []
    for wanted in (layout.key, layout.value):
        if wanted is not None and names.count(wanted.casefold()) != 1:
            raise ValueError(f"exactly one column must be named {wanted!r}, but {listed}")
        found.append(None if wanted is None else names.index(wanted.casefold()))
    key_at = 1 - (found[1] or 0) if found[0] is None and found[1] is not None else found[0] or 0
    return key_at, 1 - key_at if found[1] is None else found[1]


def _resembles_number(text: str) -> bool:
    return text.translate(_NUMBER_MARKS).isdigit()


def _has_header(rows: list[_Row], value_at: int, layout: CsvLayout) -> bool:
    """Taking a row for the header would drop its key, so only numbers below a word decide it without an option."""
    if layout.key is not None or layout.value is not None:
        return True
    if layout.has_header is not None:
        return layout.has_header
    top = rows[0].cells[value_at]
    if _NUMBER.fullmatch(top) or (layout.kind == "decimal-comma" and _WITH_COMMA.fullmatch(top)):
        return False
    has_word = any(each.isalpha() for each in top) and not any(each.isdigit() for each in top)
    if has_word and len(rows) > 1 and _resembles_number(rows[1].cells[value_at]):
        return True
    raise ValueError(f"cannot tell whether line {rows[0].line} names the columns: add --header or --no-header")


def _check_points(rows: list[_Row], value_at: int) -> None:
    """Spreadsheets avoid the comma as a delimiter where it is the decimal mark, and there 1.250 is above a thousand."""
    pointed = [(line, cells[value_at]) for line, cells in rows if "." in cells[value_at]]
    if pointed and all(_GROUPED.fullmatch(cell) for _, cell in pointed):
        raise ValueError(
            f"line {pointed[0][0]}: the point in {pointed[0][1]!r} could separate thousands. If so, add "
            "--type decimal-comma, and otherwise --type number"
        )


def _kind_of(rows: list[_Row], value_at: int) -> ValueKind:
    """One odd cell, such as 1,20 or n/a, must not turn a column of numbers into text unnoticed."""
    cells = [(line, cells[value_at]) for line, cells in rows if cells[value_at]]
    others = [(line, cell) for line, cell in cells if not _NUMBER.fullmatch(cell)]
    if others and (len(others) < len(cells) or all(_resembles_number(cell) for _, cell in others)):
        raise ValueError(f"line {others[0][0]}: {_not_a_number(others[0][1])} --type text to store the column as text")
    return "text" if others else "number"
