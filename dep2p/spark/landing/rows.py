"""Turns messages into the rows of a table. Every message gives one row, whatever its body is."""

from typing import Final

from pyspark.errors import ParseException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as sql
from pyspark.sql.types import ArrayType, DataType, MapType, StructType

from dep2p.errors import ConfigError

_CORRUPT: Final = "_corrupt_record"
"""The field in which ``from_json`` returns a text that does not fit."""


def table_rows(messages: DataFrame, schema: str) -> DataFrame:
    """Add the columns ``date``, ``reading`` and ``error``. Raises ConfigError for a schema that is no type of Spark."""
    kind, text, parsed = _parsed_type(schema), sql.col("value").cast("string"), sql.col("parsed")
    if isinstance(kind, StructType):
        messages = messages.withColumn("parsed", sql.from_json(text, StructType([*kind]).add(_CORRUPT, "string")))
        reading = parsed.dropFields(_CORRUPT)
        misfit = sql.when(parsed.isNull() | parsed[_CORRUPT].isNotNull(), _why_no_fit(text, parsed, kind))
    else:
        is_json = isinstance(kind, ArrayType | MapType)
        messages = messages.withColumn("parsed", sql.from_json(text, kind) if is_json else text.try_cast(kind))
        reading = parsed
        misfit = sql.when(parsed.isNull(), f"the body is not of the type {kind.simpleString()}")
    error = sql.when(sql.is_valid_utf8(text), misfit).otherwise("the body is not UTF-8")
    return (
        messages.withColumn("error", error)
        .withColumn("reading", sql.when(sql.col("error").isNull(), reading))
        .withColumn("date", sql.to_date("publishedAt"))
        .drop("parsed", "timestampType")
    )


def _parsed_type(schema: str) -> DataType:
    try:
        return DataType.fromDDL(schema)
    except ParseException:
        raise ConfigError(
            f"the schema {schema!r:.200} is no type of Spark SQL: give the fields of a JSON object, such as "
            "'celsius double, unit string', or the type of a bare value, such as double"
        ) from None


def _why_no_fit(text: Column, parsed: Column, kind: StructType) -> Column:
    reason = sql.when(sql.json_object_keys(text).isNull(), "the body is not a JSON object")
    for field in kind:
        is_given = sql.get_json_object(text, f"$['{field.name}']").isNotNull()
        wrong_type = f"the field {field.name} is not of the type {field.dataType.simpleString()}"
        reason = reason.when(is_given & parsed[field.name].isNull(), wrong_type)
    return reason.otherwise("a nested value does not fit the schema")
