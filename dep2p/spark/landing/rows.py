"""Turns messages into the rows of a table. Every message gives one row, whatever its body is."""

from typing import Final

from pyspark.errors import AnalysisException, ParseException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as sql
from pyspark.sql.types import ArrayType, BinaryType, DataType, MapType, StructType, TimestampType

from dep2p.errors import ConfigError
from dep2p.spark.landing.lenient import CORRUPT, with_lenient_readings

_YEAR_MAX: Final = 9_999
"""Spark reads a number as Unix seconds, so milliseconds give a year that other engines cannot read."""


def table_rows(messages: DataFrame, schema: str, *, is_lenient: bool = False) -> DataFrame:
    """Add the columns ``date``, ``reading`` and ``error``. Raises ConfigError for a schema that Spark cannot use."""
    from pyspark.logger import PySparkLogger  # Spark 3.5 lacks it, and must get as far as the check of its version

    kind = _parsed_type(schema)
    # PySpark would also log the error, with Java's whole stack.
    logger = PySparkLogger.getLogger("DataFrameQueryContextLogger")
    was_disabled, logger.disabled = logger.disabled, True
    try:
        rows = _with_readings(messages, kind)  # it decides the column's type, so that a table can change its way
        if is_lenient and not isinstance(kind, BinaryType):
            rows = with_lenient_readings(messages, rows.schema["reading"].dataType)
        return rows.withColumn("date", sql.to_date("publishedAt")).drop("timestampType")
    except AnalysisException as error:
        raise ConfigError(
            f"Spark cannot parse bodies by the schema {schema!r:.200} ({error.getCondition()}): name each field once, "
            "and use string for texts and for the keys of maps"
        ) from None
    finally:
        logger.disabled = was_disabled


def _with_readings(messages: DataFrame, kind: DataType) -> DataFrame:
    text, parsed = sql.col("value").cast("string"), sql.col("parsed")
    if isinstance(kind, StructType):
        messages = messages.withColumn("parsed", sql.from_json(text, StructType([*kind]).add(CORRUPT, "string")))
        reading = parsed.dropFields(CORRUPT)
        misfit = sql.when(parsed.isNull() | parsed[CORRUPT].isNotNull(), _why_no_fit(text, parsed, kind))
        for name in (field.name for field in kind if isinstance(field.dataType, TimestampType)):
            is_out_of_range = ~sql.year(parsed[name]).between(1, _YEAR_MAX)
            misfit = misfit.when(is_out_of_range, f"the field {name} is no time in ISO 8601 or Unix seconds")
    else:
        is_json = isinstance(kind, ArrayType | MapType)
        messages = messages.withColumn("parsed", sql.from_json(text, kind) if is_json else text.try_cast(kind))
        reading = parsed
        misfit = sql.when(parsed.isNull(), f"the body is not of the type {kind.simpleString()}")
    is_readable = sql.lit(True) if isinstance(kind, BinaryType) else sql.is_valid_utf8(text)
    error = sql.when(is_readable, misfit).otherwise("the body is not UTF-8")
    return (
        messages.withColumn("error", error)
        .withColumn("reading", sql.when(sql.col("error").isNull(), reading))
        .drop("parsed")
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
