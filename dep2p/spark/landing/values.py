"""Reads a body value by value, so that one which does not fit costs no other.

Invariant: wherever the body has a value for the schema, the result has that value, or has null and an error.

Both modes walk through the texts of the body's values. A lenient job converts each text. Any other job passes what
Spark's parser has made of the same text as ``parsed``, and keeps that where the text confirms it.

The value and its error have a walk each. One expression for both would be copied twice at each level of the schema,
and Spark would take minutes to plan a deep one.
"""

from functools import partial

from pyspark.sql import Column, types
from pyspark.sql import functions as sql

from dep2p.spark.landing.json_texts import CORRUPT, computed_once, exact_field_texts, field_texts
from dep2p.spark.landing.scalars import confirmed_scalar, lenient_scalar


def value_of(text: Column, parsed: Column | None, kind: types.DataType, *, parses_variants: bool) -> Column:
    """Read a value of any type, with null for each part that does not fit."""
    part_of = partial(value_of, parses_variants=parses_variants)
    match kind:
        case types.StructType():
            read = partial(value_of_object, parses_variants=parses_variants)
            return computed_once(field_texts(text, kind.names), lambda texts: read(texts, parsed, kind))
        case types.ArrayType(elementType=inner):
            return sql.transform(_items(text), lambda each, index: part_of(each, _part(parsed, index + 1), inner))
        case types.MapType(valueType=inner):
            return sql.transform_values(_entries(text), lambda key, each: part_of(each, _part(parsed, key), inner))
        case _ if parsed is None:
            return lenient_scalar(text, kind, parses_variants=parses_variants)
        case _:
            return confirmed_scalar(text, parsed, kind)


def value_of_object(texts: Column, parsed: Column | None, kind: types.StructType, *, parses_variants: bool) -> Column:
    """Read an object, given its `field_texts`."""
    fields: list[Column] = []
    for field in kind:
        known = _field(parsed, field.name)
        value = value_of(texts[field.name], known, field.dataType, parses_variants=parses_variants)
        fields.append((value if known is None else sql.when(known.isNotNull(), value)).alias(field.name))
    return sql.when(_is_object(texts), sql.struct(*fields))


def error_of(text: Column, parsed: Column | None, kind: types.DataType, path: str = "") -> Column:
    """Name the parts of a value that do not fit; null if all do. ``path`` is empty for the whole body."""
    wrong_type = _wrong_type(path, kind)
    item = f"{path}[]"
    match kind:
        case types.StructType():
            texts = field_texts(text, kind.names)
            error = computed_once(texts, lambda each: error_of_object(text, each, parsed, kind, path))
        case types.ArrayType(elementType=inner):
            errors = sql.transform(
                _items(text), lambda each, index: error_of(each, _part(parsed, index + 1), inner, item)
            )
            error = _errors_of_items(errors, wrong_type)
        case types.MapType(valueType=inner):
            errors = sql.transform_values(
                _entries(text), lambda key, each: error_of(each, _part(parsed, key), inner, item)
            )
            error = _errors_of_items(sql.map_values(errors), wrong_type)
        case _:  # any text fits a variant, parsed or not
            error = sql.when(value_of(text, parsed, kind, parses_variants=False).isNull(), wrong_type)
    return sql.when(text.isNotNull(), error)


def error_of_object(
    text: Column, texts: Column, parsed: Column | None, kind: types.StructType, path: str = ""
) -> Column:
    """Name the fields of an object that do not fit, given its `field_texts`."""
    errors: list[Column] = []
    for field in kind:
        name = field.name
        field_path = f"{path}.{name}" if path else name
        error = error_of(texts[name], _field(parsed, name), field.dataType, field_path)
        if parsed is not None:
            is_missed = parsed[name].isNull() & texts[name].isNotNull()
            other_case = f"the field {field_path} has its name in another case, which needs --lenient"
            has_other_case = exact_field_texts(text, [name])[name].isNull()
            reason = sql.when(has_other_case, other_case).otherwise(_wrong_type(field_path, field.dataType))
            error = sql.when(is_missed, reason).otherwise(error)
        errors.append(error)
    return sql.when(_is_object(texts), _joined(*errors)).otherwise(f"{_subject(path)} is not a JSON object")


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
