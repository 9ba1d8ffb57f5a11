"""Runs a user's SQL over the views of a table."""

import json
import re
from collections.abc import Sequence
from typing import Final

from pyspark.errors import AnalysisException
from pyspark.sql import SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import NumericType

from dep2p.spark_analytics.engines.interface import AnalysisEngine
from dep2p.spark_analytics.engines.spark import SparkEngine
from dep2p.spark_analytics.metrics.analysis import Analysis, AnalysisOptions, RunningSurvey
from dep2p.spark_analytics.queries import CARD_ROWS_MAX, NamedQuery, QueryAnswer
from dep2p.spark_analytics.request import AnalysisError
from dep2p.spark_analytics.table.scan import TraceTable
from dep2p.spark_analytics.table.views import VIEWS, view

_JSON_OPTIONS: Final = {"timeZone": "UTC", "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS'Z'"}
_CAUSE_CHARS_MAX: Final = 600


def session_of(engine: AnalysisEngine) -> SparkSession:
    """Return the session of an engine. Raises `AnalysisError` for the local one."""
    if not isinstance(engine, SparkEngine):
        raise AnalysisError("queries need Spark", "D1001", "--engine spark")
    return engine.session


def answers_in_report(
    engine: AnalysisEngine,
    places: Sequence[str],
    queries: Sequence[NamedQuery],
    options: AnalysisOptions,
    found: Analysis,
    survey: RunningSurvey | None,
) -> list[QueryAnswer]:
    """Run the queries of a report over its places and its time. Raises as `session_of` and `answers` do."""
    table = TraceTable.of_places(session_of(engine), places, options, survey)
    return answers(table, queries, CARD_ROWS_MAX, found.window_us)


def answers(
    table: TraceTable, queries: Sequence[NamedQuery], rows_max: int, window_us: tuple[int, int] | None
) -> list[QueryAnswer]:
    """Register the views that the queries name, limited to ``window_us``, and run the queries.

    Raises `AnalysisError` for a wrong query, and what Spark raises.
    """
    for name in VIEWS:
        if any(name in query.sql.lower() for query in queries):
            view(table, name, window_us).createOrReplaceTempView(name)
    return [_answer(table.stored.sparkSession, query, rows_max) for query in queries]


def _answer(spark: SparkSession, query: NamedQuery, rows_max: int) -> QueryAnswer:
    try:
        result = spark.sql(query.sql)
        fields = result.schema.fields
    except AnalysisException as error:  # also errors of syntax
        cause = re.split(r"\n== SQL|;\n|JVM stacktrace", str(error).strip())[0][:_CAUSE_CHARS_MAX]
        raise AnalysisError(
            f"Spark cannot run the query {query.name}".strip(),
            "D1001",
            f"the views are {', '.join(VIEWS)}; this lists the columns of one: dep2p trace sql 'DESCRIBE events' DIR",
            cause=" ".join(cause.split()),
        ) from None
    # Spark writes the JSON: PySpark would turn times into this machine's local time. Columns may share a name.
    keys = [f"c{number}" for number in range(len(fields))]
    texts = result.toDF(*keys).limit(rows_max + 1).select(F.to_json(F.struct(*keys), _JSON_OPTIONS)).collect()
    try:
        rows = [json.loads(text) for (text,) in texts[:rows_max]]
    except RecursionError:
        raise AnalysisError(
            "the result of the query is nested too deeply: select its fields instead", "D1001"
        ) from None
    return QueryAnswer(
        query,
        [field.name for field in fields],
        [isinstance(field.dataType, NumericType) for field in fields],
        [[row.get(key) for key in keys] for row in rows],
        len(rows) if len(texts) <= rows_max else result.count(),
    )
