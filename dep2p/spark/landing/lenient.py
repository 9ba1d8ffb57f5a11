"""Reads a body value by value, so that one which does not fit costs no other.

Spark's parser gives any JSON value as text if the schema asks for a string. Each text is then converted on its own.
"""

from typing import Final, NamedTuple

from pyspark.sql import Column, DataFrame, types
from pyspark.sql import functions as sql

CORRUPT: Final = "_corrupt_record"
"""The field in which ``from_json`` returns a text that does not fit."""
_DIGITS: Final = r"[+-]?(\d{1,40}(\.\d{0,60})?|\.\d{1,60})([eE][+-]?\d{1,3})?"
"""A cast alone would read 72F as 72, and take very long for a huge exponent."""
_NUMBER: Final = rf"^{_DIGITS}$"
_FLOAT: Final = rf"^({_DIGITS}|(?i)nan|[+-]?inf(inity)?)$"
_DATED: Final = r"^(?!0000)\d{4}-\d\d?-\d\d?"
"""A cast alone would put 12:00 on the day on which the job runs."""
_EXACT: Final = types.DecimalType(38, 18)
_UNIX_UNITS: Final = ((-1e10, 1e11, "1000000"), (1e11, 1e13, "1000"), (1e14, 1e16, "1"), (1e17, 1e19, "0.001"))
"""The numbers that count as seconds, milliseconds, microseconds and nanoseconds, with the microseconds of each unit."""


class _Converted(NamedTuple):
    value: Column
    error: Column
    """Names the values that do not fit; null if all do."""


def with_lenient_readings(messages: DataFrame, kind: types.DataType) -> DataFrame:
    """Add the columns ``reading`` and ``error``."""
    text = sql.col("value").cast("string")
    if isinstance(kind, types.StructType):  # as a column, the body is parsed once for all fields
        messages = messages.withColumn("texts", _field_texts(text, kind))
        value, error = _object(sql.col("texts"), kind, "")
    else:
        value, error = _converted(text, kind, "")
    is_readable = sql.is_valid_utf8(text)
    error = sql.when(is_readable, error).otherwise("the body is not UTF-8")
    return messages.withColumns({"error": error, "reading": sql.when(is_readable, value.cast(kind))}).drop("texts")


def _converted(text: Column, kind: types.DataType, path: str) -> _Converted:
    if isinstance(kind, types.StructType):
        value, error = _object(_field_texts(text, kind), kind, path)
        return _Converted(value, sql.when(text.isNotNull(), error))
    if isinstance(kind, types.ArrayType):
        texts, item_kind = sql.from_json(text, "array<string>"), kind.elementType
        value = sql.transform(texts, lambda each: _converted(each, item_kind, path).value)
        error = _errors_of_items(texts, item_kind, path)
    elif isinstance(kind, types.MapType):
        texts, item_kind = sql.from_json(text, "map<string,string>"), kind.valueType
        value = sql.transform_values(texts, lambda _key, each: _converted(each, item_kind, path).value)
        error = _errors_of_items(sql.map_values(texts), item_kind, path)
    else:
        value, error = _scalar(text, kind), sql.lit(None)
    wrong_type = f"{_subject(path)} is not of the type {kind.simpleString()}"
    return _Converted(value, sql.when(text.isNotNull() & value.isNull(), wrong_type).otherwise(error))


def _field_texts(text: Column, kind: types.StructType) -> Column:
    fields = [types.StructField(name, types.StringType()) for name in (*kind.names, CORRUPT)]
    return sql.from_json(text, types.StructType(fields))


def _object(texts: Column, kind: types.StructType, path: str) -> _Converted:
    prefix = f"{path}." if path else ""
    fields = {each.name: _converted(texts[each.name], each.dataType, prefix + each.name) for each in kind}
    is_object = texts.isNotNull() & texts[CORRUPT].isNull()
    value = sql.struct(*(each.value.alias(name) for name, each in fields.items()))
    error = _joined(*(each.error for each in fields.values()))
    no_object = f"{_subject(path)} is not a JSON object"
    return _Converted(sql.when(is_object, value), sql.when(is_object, error).otherwise(no_object))


def _errors_of_items(texts: Column, kind: types.DataType, path: str) -> Column:
    return _joined(sql.array_distinct(sql.transform(texts, lambda each: _converted(each, kind, f"{path}[]").error)))


def _joined(*errors: Column) -> Column:
    text = sql.concat_ws("; ", *errors)
    return sql.when(text != "", text)


def _subject(path: str) -> str:
    return f"the field {path}" if path else "the body"


def _scalar(text: Column, kind: types.DataType) -> Column:
    if isinstance(kind, types.StringType):
        return text
    text = sql.btrim(text, sql.lit(' \t\r\n"'))
    number = sql.when(text.rlike(_NUMBER), text)
    match kind:
        case types.IntegralType():
            exact = number.try_cast(_EXACT)
            return sql.when(exact % 1 == 0, exact.try_cast(kind))
        case types.DecimalType():
            return number.try_cast(kind)
        case types.FractionalType():
            return sql.when(text.rlike(_FLOAT), text.try_cast(kind))
        case types.BooleanType():
            word = sql.lower(text)
            return (
                sql.when(word.isin("on", "1.0"), True)
                .when(word.isin("off", "0.0"), False)
                .otherwise(text.try_cast(kind))
            )
        case types.TimestampType() | types.TimestampNTZType() | types.DateType():
            return sql.when(text.rlike(_DATED), text.try_cast(kind)).otherwise(_unix_time(number).cast(kind))
        case types.BinaryType():
            return sql.try_to_binary(text, sql.lit("base64"))
        case _:
            return text.try_cast(kind)


def _unix_time(number: Column) -> Column:
    exact = number.try_cast(types.DecimalType(26, 6))
    readings_us = (
        sql.when((exact >= low) & (exact < high), exact * sql.lit(unit_us).cast(types.DecimalType(10, 3)))
        for low, high, unit_us in _UNIX_UNITS
    )
    return sql.timestamp_micros(sql.coalesce(*readings_us).cast("long"))
