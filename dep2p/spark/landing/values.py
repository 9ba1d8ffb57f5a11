"""Reads a body value by value, so that one which does not fit costs no other.

Invariant: wherever the body has a value for the schema, the result has that value, or has null and an error.

Each walk goes through the texts of the body's values. Given what Spark's parser has made of the same text as
``parsed``, it keeps that where the text confirms it. Otherwise it converts each text. Names match in any case only with
``any_case``, since ``T`` may mean something else than ``t``.

The value and its error have a walk each. One expression for both would be copied twice at each level of the schema,
and Spark would take minutes to plan a deep one.
"""

from functools import partial
from typing import NamedTuple

from pyspark.sql import Column, types
from pyspark.sql import functions as sql

from dep2p.spark.landing.json_texts import CORRUPT, computed_once, exact_field_texts, field_texts, may_have_other_case
from dep2p.spark.landing.scalars import confirmed_scalar, lenient_scalar


class ValueRules(NamedTuple):
    """How texts are converted."""

    any_case: bool = True
    any_year: bool = True
    parses_variants: bool = False


def value_of(text: Column, parsed: Column | None, kind: types.DataType, rules: ValueRules) -> Column:
    """Read a value of any type, with null for each part that does not fit."""
    part_of = partial(value_of, rules=rules)
    match kind:
        case types.StructType():
            texts = field_texts(text, kind.names)
            return computed_once(texts, lambda each: value_of_object(text, each, parsed, kind, rules))
        case types.ArrayType(elementType=inner):
            return sql.transform(_items(text), lambda each, index: part_of(each, _part(parsed, index + 1), inner))
        case types.MapType(valueType=inner):
            return sql.transform_values(_entries(text), lambda key, each: part_of(each, _part(parsed, key), inner))
        case _ if parsed is None:
            return lenient_scalar(text, kind, parses_variants=rules.parses_variants, any_year=rules.any_year)
        case _:
            return confirmed_scalar(text, parsed, kind)


def value_of_object(
    text: Column, texts: Column, parsed: Column | None, kind: types.StructType, rules: ValueRules
) -> Column:
    """Read an object, given its `field_texts`."""
    fields: list[Column] = []
    for field in kind:
        known = _field(parsed, field.name)
        value = value_of(texts[field.name], known, field.dataType, rules)
        if known is not None:
            value = sql.when(known.isNotNull(), value)
        elif not rules.any_case:
            value = sql.when(~_has_other_case(text, texts, field.name), value)
        fields.append(value.alias(field.name))
    return sql.when(_is_object(texts), sql.struct(*fields))


def error_of(text: Column, parsed: Column | None, kind: types.DataType, rules: ValueRules, path: str = "") -> Column:
    """Name the parts of a value that do not fit; null if all do. ``path`` is empty for the whole body."""
    wrong_type = _wrong_type(path, kind)
    item = f"{path}[]"
    match kind:
        case types.StructType():
            texts = field_texts(text, kind.names)
            error = computed_once(texts, lambda each: error_of_object(text, each, parsed, kind, rules, path))
        case types.ArrayType(elementType=inner):
            errors = sql.transform(
                _items(text), lambda each, index: error_of(each, _part(parsed, index + 1), inner, rules, item)
            )
            error = _errors_of_items(errors, wrong_type)
        case types.MapType(valueType=inner):
            errors = sql.transform_values(
                _entries(text), lambda key, each: error_of(each, _part(parsed, key), inner, rules, item)
            )
            error = _errors_of_items(sql.map_values(errors), wrong_type)
        case _:  # any text fits a variant, parsed or not
            error = sql.when(value_of(text, parsed, kind, rules._replace(parses_variants=False)).isNull(), wrong_type)
    return sql.when(text.isNotNull(), error)


def error_of_object(
    text: Column, texts: Column, parsed: Column | None, kind: types.StructType, rules: ValueRules, path: str = ""
) -> Column:
    """Name the fields of an object that do not fit, given its `field_texts`."""
    errors: list[Column] = []
    for field in kind:
        name = field.name
        field_path = f"{path}.{name}" if path else name
        error = error_of(texts[name], _field(parsed, name), field.dataType, rules, field_path)
        if parsed is not None:
            is_missed = parsed[name].isNull() & texts[name].isNotNull()
            error = sql.when(is_missed, _wrong_type(field_path, field.dataType)).otherwise(error)
        if not rules.any_case:
            other_case = f"the field {field_path} has its name in another case, which needs --lenient"
            is_absent = sql.lit(True) if parsed is None else parsed[name].isNull()
            error = sql.when(is_absent & _has_other_case(text, texts, name), other_case).otherwise(error)
        errors.append(error)
    return sql.when(_is_object(texts), _joined(*errors)).otherwise(f"{_subject(path)} is not a JSON object")


def _has_other_case(text: Column, texts: Column, name: str) -> Column:
    """Whether a field has its text from a name in another case. The search spares most bodies a further parse."""
    return texts[name].isNotNull() & may_have_other_case(text, [name]) & exact_field_texts(text, [name])[name].isNull()


def _is_object(texts: Column) -> Column:
    return texts.isNotNull() & texts[CORRUPT].isNull()


def _items(text: Column) -> Column:
    return sql.from_json(text, "array<string>")


def _entries(text: Column) -> Column:
    """Null if a key repeats: Spark's parser keeps both entries, and engines disagree on which of them counts."""
    return computed_once(
        sql.from_json(text, "map<string,string>"),
        lambda texts: sql.when(sql.size(sql.array_distinct(sql.map_keys(texts))) == sql.size(texts), texts),
    )


def _field(parsed: Column | None, name: str) -> Column | None:
    return None if parsed is None else parsed[name]


def _part(parsed: Column | None, key: Column) -> Column | None:
    """Return an item of a map, or of an array, whose first has the key 1."""
    return None if parsed is None else sql.try_element_at(parsed, key)


def _errors_of_items(errors: Column, wrong_type: Column) -> Column:
    return _joined(sql.coalesce(sql.array_distinct(errors), sql.array(wrong_type)))


def _joined(*errors: Column) -> Column:
    """Join texts, or arrays of them; null if there is none."""
    # `nullif` would compute its argument twice, at each level of a nested value.
    return sql.get(sql.array_remove(sql.array(sql.concat_ws("; ", *errors)), ""), 0)


def _wrong_type(path: str, kind: types.DataType) -> Column:
    return sql.lit(f"{_subject(path)} is not of the type {kind.simpleString()}")


def _subject(path: str) -> str:
    return f"the field {path}" if path else "the body"
